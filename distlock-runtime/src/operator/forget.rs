//! Implements `LockManager::forget`.
//!
//! This module sits above the `jobs` layer because the key may belong to a job.

#[cfg(feature = "idempotent")]
use crate::base::erased::boxed;
use crate::{LockError, LockManager};

/// # Delete a saved result
impl LockManager {
    /// Deletes the saved result for `key`, so that the next idempotent call does the work again.
    ///
    /// For a call with `at_most_once`, this method also clears the mark, which records that an
    /// attempt has started. Returns `true` if there was a result, a mark or a job.
    ///
    /// A mark is never cleared while its work may still be running. After a crash, this method may
    /// wait for one `ttl` to be sure that the work has stopped. It ignores `settle`, so use
    /// `forget_doubt` instead to clear a key that is in doubt.
    ///
    /// **To repeat work such as a payment, use a new key instead.** A deleted result can reappear,
    /// because a process retries a save if it receives no reply. The next call would then return
    /// the old result instead of running.
    ///
    /// If `key` belongs to a [scheduled job](crate::LockRequest::schedule), this method removes the
    /// job from [`jobs`](Self::jobs):
    ///
    /// - If you deploy the job again, it doesn't catch up on missed runs.
    /// - A replica that still schedules the job keeps running it until the replica calls
    ///   `stop_job`.
    /// - In both cases, a paused job stays paused.
    ///
    /// The attribute percent-encodes some characters when it puts a function's arguments into a
    /// key. Use `distlock::key!("order:<id>")` to build the same key.
    ///
    /// # Errors
    ///
    /// - [`LockError::InvalidKey`] if the key is empty, too long, or the internal key of a mark.
    /// - [`LockError::Busy`] if the key has a mark and a call holds the lock or may still be
    ///   running, or if this method would have to wait for more than a minute.
    /// - [`LockError::Store`] if the store is unreachable or rejects the request.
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

        // A key such as `report:acme@status` may hold the state of the job `report:acme`. Don't
        // delete that state as if it were a saved result.
        #[cfg(feature = "idempotent")]
        if boxed(self.has_live_record(&key)).await? {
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
