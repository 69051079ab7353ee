//! Bounds the bytes of saved results that are being read. Other answers on the connection queue behind these bytes.
//!
//! No answer to an acquisition contains a long result. It only says that there is one, and a second request reads it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use crate::store::StoreError;

const MOST_BYTES: u32 = 1 << 20;

pub(crate) struct Downloads {
    bytes: Mutex<Arc<Semaphore>>,
    completed: AtomicU64,
}

impl Default for Downloads {
    fn default() -> Downloads {
        Downloads { bytes: Mutex::new(all_bytes()), completed: AtomicU64::new(0) }
    }
}

impl Downloads {
    /// Awaits `read`, once there is room for its `bytes`. Reads take turns in FIFO order. `time` is the timeout of one.
    pub(crate) async fn run<T>(
        &self,
        bytes: usize,
        time: Duration,
        read: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        let _permit = self.admit(u32::try_from(bytes).unwrap_or(MOST_BYTES).min(MOST_BYTES), time).await;
        let answer = read.await.map_err(StoreError::nothing_done)?;
        self.completed.fetch_add(1, Ordering::Relaxed);
        Ok(answer)
    }

    /// If no read completes for `time`, the store is down, or the permits belong to futures that nobody polls. Then the queue is
    /// replaced, and those in it go on without a permit.
    async fn admit(&self, bytes: u32, time: Duration) -> Option<OwnedSemaphorePermit> {
        let queue = self.bytes.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let mut turn = std::pin::pin!(queue.clone().acquire_many_owned(bytes));
        loop {
            let completed = self.completed.load(Ordering::Relaxed);
            if let Ok(permit) = timeout(time, turn.as_mut()).await {
                return permit.ok();
            }
            if self.completed.load(Ordering::Relaxed) == completed {
                *self.bytes.lock().unwrap_or_else(PoisonError::into_inner) = all_bytes();
                queue.close();
            }
        }
    }
}

fn all_bytes() -> Arc<Semaphore> {
    Arc::new(Semaphore::new(MOST_BYTES as usize))
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::try_join_all;
    use tokio::time::{Instant, sleep};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    async fn read(downloads: &Downloads, bytes: usize) -> Result<(), StoreError> {
        downloads.run(bytes, 3 * SECOND, async { sleep(SECOND).map(Ok).await }).await
    }

    #[tokio::test(start_paused = true)]
    async fn a_mebibyte_is_read_at_a_time() {
        for (bytes, seconds) in [(1 << 10, 1), (500 << 10, 10), (2 << 20, 20)] {
            let downloads = Downloads::default();
            let begin = Instant::now();
            try_join_all((0..20).map(|_| read(&downloads, bytes))).await.unwrap();
            assert_eq!(begin.elapsed(), seconds * SECOND, "{bytes}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_read_delays_others_once() {
        let downloads = Downloads::default();
        let mut stalled = Box::pin(read(&downloads, 1 << 20));
        assert!((&mut stalled).now_or_never().is_none());
        let begin = Instant::now();
        for _ in 0..2 {
            read(&downloads, 1 << 20).await.unwrap();
        }
        assert_eq!(begin.elapsed(), 5 * SECOND);
    }
}
