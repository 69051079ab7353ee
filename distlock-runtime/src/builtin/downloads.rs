//! Limits how many bytes of saved results are downloaded at a time, because other replies on the
//! same connection, such as replies to renewals, have to queue behind them.
//!
//! The reply to an acquisition never contains a long result. It only reports that one exists, and a
//! second request downloads it.
//!
//! The limit is a FIFO semaphore with one permit per byte. A future that is no longer polled could
//! hold its permits forever, so a waiting read checks for progress after each timeout:
//!
//! - If another read has completed, it keeps waiting.
//! - If other reads have only failed, the store is probably down, so the waiting read fails too.
//! - If nothing has happened, stalled futures hold the permits. The waiting read replaces the
//!   semaphore, and all waiting reads queue again.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use super::Result;
use crate::base::sync::Mutex;
use crate::store::StoreError;

/// The maximum number of bytes in flight. A result larger than this acquires all the permits.
const MAX_BYTES: u32 = 1 << 20;

/// The extra time that a queued read waits beyond its timeout, so that the reads ahead of it time
/// out first.
const MARGIN: Duration = Duration::from_millis(100);

/// The limiter for reads of long results.
pub(crate) struct Downloads(Mutex<Budget>);

/// The semaphore, and the counters by which waiting reads detect progress.
#[derive(Clone)]
struct Budget {
    bytes: Arc<Semaphore>,
    completed: u64,
    failed: u64,
    /// The timeout of the last read that was admitted.
    timeout: Duration,
}

impl Default for Downloads {
    fn default() -> Downloads {
        Downloads(Mutex::new(Budget {
            bytes: all_bytes(),
            completed: 0,
            failed: 0,
            timeout: Duration::ZERO,
        }))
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
        let _permit = loop {
            if let Some(permit) = self
                .admit(
                    u32::try_from(bytes).unwrap_or(MAX_BYTES).min(MAX_BYTES),
                    time,
                )
                .await?
            {
                break permit;
            }
        };

        self.0.lock().timeout = time;
        let answer = read.await;
        if answer.is_ok() {
            self.0.lock().completed += 1;
        } else {
            self.0.lock().failed += 1;
        }

        // A read changes nothing, so its failure leaves nothing to undo.
        answer.map_err(StoreError::nothing_done)
    }

    /// Waits for `bytes` permits, as long as other reads keep completing. Returns `None` if the
    /// semaphore was replaced, in which case the caller has to queue again.
    async fn admit(&self, bytes: u32, time: Duration) -> Result<Option<OwnedSemaphorePermit>> {
        let queue = self.0.lock().bytes.clone();
        let mut turn = pin!(queue.clone().acquire_many_owned(bytes));
        loop {
            let before = self.0.lock().clone();
            if let Ok(permit) = timeout(time.max(before.timeout) + MARGIN, turn.as_mut()).await {
                return Ok(permit.ok());
            }

            let mut budget = self.0.lock();
            // Keep waiting if another read has completed. Also continue if another queued read has
            // closed the semaphore, because the next iteration then returns `None`.
            if budget.completed > before.completed || queue.is_closed() {
                continue;
            }
            if budget.failed > before.failed {
                return Err(StoreError::transient(
                    "failed to read the saved result because the read is queued behind other \
                     reads that are failing",
                ));
            }

            // No read completed or failed, so the permits must be held by futures that aren't being
            // polled. Replace the semaphore.
            budget.bytes = all_bytes();
            queue.close();
        }
    }
}

fn all_bytes() -> Arc<Semaphore> {
    Arc::new(Semaphore::new(MAX_BYTES as usize))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::try_join_all;
    use tokio::time::{Instant, sleep};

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
        assert_eq!(begin.elapsed(), 5 * SECOND + MARGIN);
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
