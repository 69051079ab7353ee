//! Lets a shutdown wait for the batch of a sweep. Otherwise, a service of short-lived processes
//! might never delete what has expired.

use std::pin::pin;
use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::timeout;

/// How long after its start a batch may delay a shutdown.
const MAX_DELAY: Duration = Duration::from_millis(250);

/// A mutex that is held while a batch runs. The batch has the timer, because the caller of a
/// shutdown may have no runtime.
#[derive(Default)]
pub(super) struct Sweeping(Mutex<()>);

impl Sweeping {
    /// Runs a batch to its end.
    pub(super) async fn run<T>(&self, batch: impl Future<Output = T>) -> T {
        let mut batch = pin!(batch);
        let running = self.0.lock().await;
        if let Ok(output) = timeout(MAX_DELAY, &mut batch).await {
            return output;
        }

        // A slow batch goes on, but must not delay a shutdown further.
        drop(running);
        batch.await
    }

    /// Waits until the current batch has ended, or has run for [`MAX_DELAY`].
    pub(super) async fn wait(&self) {
        drop(self.0.lock().await);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join;
    use tokio::time::{Instant, sleep};

    use super::*;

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
