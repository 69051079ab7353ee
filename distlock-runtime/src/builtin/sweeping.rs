//! Decides when a process sweeps the store to delete expired data.
//!
//! Only writes leave something to delete, so the number of sweeps depends on the number of writes
//! rather than the number of processes. A process sweeps when it starts, and again whenever it has
//! written enough to *earn* another sweep. No process depends on another, and a process that only
//! reads or renews doesn't sweep again.
//!
//! Shutdown waits for the sweep's current batch. Otherwise, a service made of short-lived processes
//! might never delete its expired data.

use std::pin::pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, timeout};

/// The maximum time that a batch can delay a shutdown, measured from the start of the batch.
const MAX_DELAY: Duration = Duration::from_millis(250);

/// The number of writes after which a process sweeps one more page.
pub(super) const WRITES_PER_PAGE: usize = 100;

/// If this much time has passed since the last sweep, a single write is enough to trigger the next
/// one.
const MAX_REST: Duration = Duration::from_secs(3_600);

/// The sweeps of one store.
#[derive(Default)]
pub(super) struct Sweeping {
    /// Held while a batch runs. The batch unlocks the mutex itself after `MAX_DELAY`, because the
    /// caller of a shutdown may not have a runtime for a timer.
    running: Mutex<()>,
    /// The number of writes since a sweep last became due.
    writes: AtomicUsize,
    written: Notify,
}

impl Sweeping {
    /// Counts writes that may leave something to delete.
    pub(super) fn count_writes(&self, writes: usize) {
        self.writes.fetch_add(writes, Ordering::Relaxed);
        self.written.notify_waiters();
    }

    /// Waits until the next sweep is due: after `writes` writes, or at the first write after
    /// `MAX_REST`. A timer alone never triggers a sweep, because the sweep could wake a server that
    /// has suspended itself while idle.
    pub(super) async fn earned(&self, writes: usize) {
        let begin = Instant::now();
        loop {
            self.written.notified().await;
            if self.writes.load(Ordering::Relaxed) >= writes || begin.elapsed() >= MAX_REST {
                self.writes.store(0, Ordering::Relaxed);
                return;
            }
        }
    }

    /// Runs a batch to completion.
    pub(super) async fn run<T>(&self, batch: impl Future<Output = T>) -> T {
        let mut batch = pin!(batch);
        let running = self.running.lock().await;
        if let Ok(output) = timeout(MAX_DELAY, &mut batch).await {
            return output;
        }

        // Let a slow batch continue, but unlock the mutex so that a shutdown stops waiting for it.
        drop(running);
        batch.await
    }

    /// Waits until the current batch has ended, or has run for [`MAX_DELAY`].
    pub(super) async fn wait(&self) {
        drop(self.running.lock().await);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::join;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_writes_trigger_a_sweep() {
        let sweeping = Sweeping::default();
        for (rest, writes) in [(MAX_REST / 2, 3), (MAX_REST / 2, 3), (MAX_REST * 2, 1)] {
            let mut earned = pin!(sweeping.earned(3));
            assert!(timeout(rest, &mut earned).await.is_err());
            for write in 1..=writes {
                sweeping.count_writes(1);
                assert_eq!(earned.as_mut().now_or_never().is_some(), write == writes);
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_batch_delays_a_shutdown_up_to_a_limit() {
        for (batch, delay) in [(MAX_DELAY / 2, MAX_DELAY / 2), (MAX_DELAY * 2, MAX_DELAY)] {
            let (sweeping, begin) = (Sweeping::default(), Instant::now());
            let shutdown = async {
                sweeping.wait().await;
                begin.elapsed()
            };
            let ((), waited) = join(sweeping.run(sleep(batch)), shutdown).await;
            assert_eq!((waited, begin.elapsed()), (delay, batch));
        }
    }
}
