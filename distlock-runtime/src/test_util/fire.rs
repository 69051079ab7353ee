//! Runs a scheduled job once.

use std::pin::pin;

use futures_util::future::{Either, select};

use super::TestStore;
use crate::{JobStatus, LockManager, clock};

impl TestStore {
    /// Runs the scheduled `job` with the key `key` until its next run has ended, and returns its
    /// status. Paused time jumps to the due time. Returns `None` if the schedule ends before, as it
    /// does if it can't start.
    ///
    /// `job` runs in the [scope](LockManager::scope) of a lock manager on this store, and is
    /// dropped afterwards.
    ///
    /// # Panics
    ///
    /// Unless the test has called [`follow_tokio_clock`](super::follow_tokio_clock). It would wait
    /// for the due time in real time. Also if the job has another key.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::test_util::{TestStore, follow_tokio_clock};
    ///
    /// #[distlock::scheduled(key = "report", every = "24h")]
    /// async fn report() {}
    ///
    /// # #[tokio::main(flavor = "current_thread", start_paused = true)] async fn main() {
    /// follow_tokio_clock(std::time::SystemTime::now());
    /// let status = TestStore::new().fire("report", report()).await.unwrap();
    /// assert_eq!(status.last_error, None);
    /// # }
    /// ```
    pub async fn fire(&self, key: &str, job: impl Future) -> Option<JobStatus> {
        assert!(
            clock::paused::now().is_some(),
            "call `follow_tokio_clock` first, in a test with `start_paused = true`"
        );
        let locks = LockManager::on_store(self.clone(), "test");
        let mut saves = self.saves.subscribe();
        let before = locks
            .job_status(key)
            .await
            .ok()
            .flatten()
            .and_then(|status| status.last_due);
        let next_run = async {
            loop {
                saves.changed().await.ok()?;
                let status = locks.job_status(key).await;
                // A job writes its status when it starts, so a job with this key has one by now.
                assert!(!matches!(status, Ok(None)), "no job has the key `{key}`");
                if let Ok(Some(status)) = status
                    && status.last_due > before
                {
                    return Some(status);
                }
            }
        };
        match select(pin!(next_run), pin!(locks.scope(job))).await {
            Either::Left((status, _)) => status,
            Either::Right(_) => None,
        }
    }
}
