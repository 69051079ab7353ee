//! The `LockManager::ping` health check, and the background connection for `build_lazy`.

use futures_util::future::select_ok;

use crate::base::erased::boxed;
use crate::base::task;
use crate::types::key::Key;
use crate::{LockError, LockManager, events};

/// The number of sample keys that `ping` uses to find the nodes of a cluster.
const SAMPLES: u32 = 16;

/// # Health check
impl LockManager {
    /// Sends a request to check that the store is responding and accepts writes.
    ///
    /// Use this method for health checks. It doesn't acquire a lock, and takes at most the connect
    /// timeout plus the command timeout. It also waits for a pending
    /// [migration](crate::LockManagerBuilder::migrate).
    ///
    /// Take care when using it as a readiness probe. All replicas of your service share the store,
    /// so an outage would take them all out of service, even for routes that don't use locks.
    ///
    /// On a cluster, the check passes if one node responds. Redlock needs a majority of its
    /// servers, and PostgreSQL needs its [tables](Self::migrate). Redis passes the check even if it
    /// is out of memory, or has too few replicas for `replica_acks`.
    ///
    /// # Errors
    ///
    /// - [`LockError::Store`] if the check fails. The error includes the reason.
    /// - [`LockError::ShuttingDown`] if [`shutdown`](Self::shutdown) has started.
    ///
    /// # Cancel safety
    ///
    /// You can drop the future at any time.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::LockManager;
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distlock::LockError> {
    /// let locks = LockManager::connect_lazy("memory://")?;
    /// let status = if locks.ping().await.is_ok() { 200 } else { 503 };
    /// assert_eq!(status, 200);
    /// # Ok(()) }
    /// ```
    pub async fn ping(&self) -> Result<(), LockError> {
        self.engine.watchdog.ensure_running()?;
        self.engine.ensure_not_closing()?;

        // Ping one key for each shard. The first success is enough.
        let mut by_shard = Vec::new();
        for number in 0..SAMPLES {
            let key = sample(number)?;
            let shard = self.engine.shard_of(&key);
            if by_shard.iter().all(|(known, _)| *known != shard) {
                by_shard.push((shard, key));
            }
        }

        let pings: Vec<_> = by_shard
            .iter()
            .map(|(_, key)| boxed(self.engine.admission().breaker.ping(key)))
            .collect();

        select_ok(pings)
            .await
            .map(drop)
            .map_err(|source| self.engine.store_error("ping the store", 1, source))
    }

    /// Connects to the store on the watchdog's runtime. After a transient failure, waits for the
    /// circuit breaker to report that the store is back, and then connects again.
    pub(super) fn connect_in_background(&self) -> Result<(), LockError> {
        let breaker = self.engine.admission().breaker.clone();
        let key = sample(0)?;
        let watchdog = &self.engine.watchdog;
        let (preflight, runtime) = (
            self.engine.admission().preflight.clone(),
            watchdog.ensure_running()?.clone(),
        );

        let connected = watchdog.connect()?;
        task::spawn_on(&runtime.clone(), async move {
            let Err(error) = connected.await else {
                return;
            };
            breaker.record_key(&key, Some(&error));
            events::not_connected(&error);

            // Once the store is back, call `connect` again, because that is where a store checks
            // its server and starts its maintenance tasks.
            if breaker.recovery(&key.into()).await && !preflight.has_passed() {
                // Ignore any error, because the next lock call retries `connect`.
                let _ = preflight.run(&runtime).await;
            }
        });
        Ok(())
    }
}

/// Returns a sample key for a ping. The key is never locked.
fn sample(number: u32) -> Result<Key, LockError> {
    Key::new(format!("ping:{number}"))
}
