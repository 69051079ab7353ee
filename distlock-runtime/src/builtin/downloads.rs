//! Limits how many bytes of saved results are downloaded at a time, because other replies on the
//! same connection, such as replies to renewals, have to queue behind them.
//!
//! The reply to an acquisition never contains a long result. It only reports that one exists, and a
//! second request downloads it.
//!
//! The limit is a FIFO semaphore with one permit per byte. A waiting read checks on the others:
//!
//! - If one was woken a while ago and hasn't been polled since, it could keep its permits forever.
//!   The waiting read replaces the semaphore, and all waiting reads queue again.
//! - If other reads have only failed for a whole timeout, the store is probably down, so the waiting
//!   read fails too.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout_at};

use super::Result;
use crate::base::sync::Mutex;
use crate::base::unpolled::Unpolled;
use crate::store::StoreError;

/// The maximum number of bytes in flight. A result larger than this acquires all the permits.
const MAX_BYTES: u32 = 1 << 20;

/// The extra time that a queued read waits beyond its timeout, so that the reads ahead of it time
/// out first.
const MARGIN: Duration = Duration::from_millis(100);

/// How long a read may be ready without being polled, before the others stop waiting for it.
const MAX_UNPOLLED: Duration = Duration::from_millis(100);

/// The limiter for reads of long results.
#[derive(Default)]
pub(crate) struct Downloads(Mutex<Budget>);

/// The current queue, and the counters by which waiting reads detect an outage.
#[derive(Clone, Default)]
struct Budget {
    queue: Arc<Queue>,
    completed: u64,
    failed: u64,
    /// The timeout of the last read that was admitted.
    timeout: Duration,
}

struct Queue {
    bytes: Semaphore,
    /// Watches the reads that hold or wait for permits.
    unpolled: Unpolled,
}

impl Default for Queue {
    fn default() -> Queue {
        Queue {
            bytes: Semaphore::new(MAX_BYTES as usize),
            unpolled: Unpolled::default(),
        }
    }
}

impl Downloads {
    /// Awaits `read` once there is room for its `bytes`. `time` is the timeout of `read`, but this
    /// method doesn't enforce it: `read` must do that.
    pub(crate) async fn run<T>(
        &self,
        bytes: usize,
        time: Duration,
        read: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let bytes = u32::try_from(bytes).unwrap_or(MAX_BYTES).min(MAX_BYTES);
        let mut read = pin!(read);

        let answer = loop {
            let queue = self.0.lock().queue.clone();
            let member = queue.unpolled.join();
            let admitting = pin!(self.admit(&queue, bytes, time));
            if let Some(_permit) = member.watch(admitting).await? {
                self.0.lock().timeout = time;
                break member.watch(read.as_mut()).await;
            }
        };

        if answer.is_ok() {
            self.0.lock().completed += 1;
        } else {
            self.0.lock().failed += 1;
        }

        // A read changes nothing, so its failure leaves nothing to undo.
        answer.map_err(StoreError::nothing_done)
    }

    /// Waits for `bytes` permits, unless the other reads are failing. Returns `None` if `queue` was
    /// replaced, in which case the caller has to queue again.
    async fn admit<'a>(
        &self,
        queue: &'a Arc<Queue>,
        bytes: u32,
        time: Duration,
    ) -> Result<Option<SemaphorePermit<'a>>> {
        let mut turn = pin!(queue.bytes.acquire_many(bytes));
        loop {
            let before = self.0.lock().clone();
            let until = Instant::now() + time.max(before.timeout) + MARGIN;

            while Instant::now() < until {
                let begin = queue.unpolled.now();
                let next_check = until.min(Instant::now() + MAX_UNPOLLED);
                if let Ok(permit) = timeout_at(next_check, turn.as_mut()).await {
                    return Ok(permit.ok());
                }
                if queue.unpolled.any_since(begin) {
                    self.replace(queue);
                    return Ok(None);
                }
            }

            let budget = self.0.lock();
            if budget.completed == before.completed && budget.failed > before.failed {
                return Err(StoreError::transient(
                    "failed to read the saved result because the read is queued behind other \
                     reads that are failing",
                ));
            }
        }
    }

    fn replace(&self, stuck: &Arc<Queue>) {
        let mut budget = self.0.lock();
        if Arc::ptr_eq(&budget.queue, stuck) {
            budget.queue = Arc::default();
        }

        // Closing the semaphore wakes other tasks, so unlock the mutex first.
        drop(budget);
        stuck.bytes.close();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::try_join_all;
    use tokio::time::sleep;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    async fn read(downloads: &Downloads, bytes: usize) -> Result<(), StoreError> {
        downloads
            .run(bytes, 3 * SECOND, async { sleep(SECOND).map(Ok).await })
            .await
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_downloads_are_limited_to_one_mebibyte() {
        for (bytes, seconds) in [(1 << 10, 1), (500 << 10, 10), (2 << 20, 20)] {
            let downloads = Downloads::default();
            let begin = Instant::now();
            try_join_all((0..20).map(|_| read(&downloads, bytes)))
                .await
                .unwrap();
            assert_eq!(begin.elapsed(), seconds * SECOND, "{bytes}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_read_delays_other_reads_only_once() {
        let downloads = Downloads::default();
        let mut stalled = Box::pin(read(&downloads, 1 << 20));
        assert!((&mut stalled).now_or_never().is_none());
        let begin = Instant::now();
        for _ in 0..2 {
            read(&downloads, 1 << 20).await.unwrap();
        }
        assert_eq!(begin.elapsed(), 3 * SECOND + MAX_UNPOLLED);
    }

    #[tokio::test(start_paused = true)]
    async fn a_short_timeout_does_not_lift_the_limit_for_other_reads() {
        let downloads = Downloads::default();
        let begin = Instant::now();
        let others = try_join_all((0..10).map(|_| read(&downloads, 1 << 20)));
        tokio::try_join!(others, downloads.run(1 << 20, SECOND / 3, async { Ok(()) })).unwrap();
        assert_eq!(begin.elapsed(), 10 * SECOND);
    }

    #[tokio::test(start_paused = true)]
    async fn queued_reads_fail_quickly_when_the_store_is_silent() {
        let downloads = Downloads::default();
        let begin = Instant::now();
        let silent = || async {
            sleep(SECOND)
                .map(|()| Err::<(), _>(StoreError::unanswered("silent")))
                .await
        };
        futures_util::future::join_all((0..10).map(|_| downloads.run(1 << 20, SECOND, silent())))
            .await;
        assert_eq!(begin.elapsed(), 2 * SECOND);
    }
}
