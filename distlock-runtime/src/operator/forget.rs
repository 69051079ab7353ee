//! `LockManager::forget`. It stands above the jobs, because a forgotten key may be a job's.

#[cfg(feature = "idempotent")]
use crate::base::erased::boxed;
use crate::{LockError, LockManager};

/// # Delete a saved result
impl LockManager {
    /// Removes the saved result of an idempotent call, and clears the mark of one with
    /// `at_most_once`. So the next call does the work again. Returns whether there was a result, a
    /// mark or a job.
    ///
    /// This never clears the mark of work that may still run. After a crash, it may wait for one
    /// `ttl` to be sure. It ignores `settle`, so end a doubt with `forget_doubt` instead.
    ///
    /// **A second payment needs a new key.** A process that has had no reply to its save repeats
    /// it, so a forgotten result can come back. The next call then gets that result, and doesn't
    /// run.
    ///
    /// If `key` is that of a [scheduled job](crate::LockRequest::schedule), this removes the job from
    /// [`jobs`](Self::jobs). If it is deployed again, it catches up no missed run. A replica that
    /// still has the job goes on running it, until that replica calls `stop_job`.
    /// In both cases, a pause stays in force.
    ///
    /// The attribute percent-encodes some characters of its arguments.
    /// `distlock::key!("order:<id>")` makes the same key.
    ///
    /// # Errors
    ///
    /// - [`LockError::InvalidKey`] if the key is empty, too long or reserved.
    /// - [`LockError::Busy`] if the key has a mark, and a call holds it or may still be running,
    ///   or if the wait would exceed a minute.
    /// - [`LockError::Store`] if the store can't be reached, or refuses the request.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::{LockError, LockManager};
    /// use std::time::Duration;
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), LockError> {
    /// let locks = LockManager::in_memory();
    /// let request = locks.lock("order:42").idempotent(Duration::from_secs(60));
    /// request.run(async { Ok::<(), LockError>(()) }).await?;
    /// assert!(locks.forget("order:42").await?);
    /// assert!(!locks.forget("order:42").await?);
    /// # Ok(()) }
    /// ```
    pub async fn forget(&self, key: impl Into<String>) -> Result<bool, LockError> {
        let key = self.engine.key(key.into())?;

        // A key such as `report:acme@status` may hold the state of another job, which has to stay.
        #[cfg(feature = "idempotent")]
        if boxed(self.has_job_record(&key)).await? {
            return boxed(self.forget_job(key.as_str())).await;
        }

        #[cfg(feature = "idempotent")]
        if boxed(self.forget_with_mark(&key)).await? {
            return Ok(true);
        }

        let had_result = self.engine.forget(&key).await?;
        #[cfg(feature = "idempotent")]
        if !had_result {
            return boxed(self.forget_job(key.as_str())).await;
        }
        Ok(had_result)
    }
}
