//! Implements `LockManager::forget`.
//!
//! This module sits above the `jobs` layer, because `forget` must reject a job's keys.

#[cfg(feature = "idempotent")]
use crate::base::erased::boxed;
#[cfg(feature = "idempotent")]
use crate::call::at_most_once::Forget;
#[cfg(feature = "idempotent")]
use crate::types::key::Key;
use crate::{LockError, LockManager};

/// # Delete a saved result
impl LockManager {
    /// Deletes the saved result for `key`, so that the next idempotent call does the work again.
    ///
    /// Returns `true` if there was a result.
    ///
    /// This method only deletes results. Use `forget_doubt` to clear a key that is in doubt, and
    /// `remove_job` to remove a scheduled job.
    ///
    /// **To repeat work such as a payment, use a new key instead.** A deleted result can reappear,
    /// because a process retries a save if it receives no reply. The next call would then return
    /// the old result instead of running.
    ///
    /// The attribute percent-encodes some characters when it puts a function's arguments into a
    /// key. Use `distlock::key!("order:<id>")` to build the same key.
    ///
    /// # Errors
    ///
    /// - [`LockError::InDoubt`] if the key is in doubt.
    /// - [`LockError::InvalidKey`] if the key belongs to a job and has no saved result. This error
    ///   is also returned if the key is empty, is too long, or holds one of distlock's own records.
    /// - [`LockError::Busy`] if an `at_most_once` call has used the key, and its lock is held.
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
    /// let request = locks.lock("order:42").idempotent(Duration::from_secs(60)).name("ship");
    /// request.run(async { Ok::<(), LockError>(()) }).await?;
    /// assert!(locks.forget("order:42").await?);
    /// assert!(!locks.forget("order:42").await?);
    /// # Ok(()) }
    /// ```
    pub async fn forget(&self, key: impl Into<String>) -> Result<bool, LockError> {
        let key = self.engine.key(key.into())?;

        #[cfg(feature = "idempotent")]
        let had_result = boxed(self.forget_only_result(&key)).await?;
        #[cfg(not(feature = "idempotent"))]
        let had_result = self.engine.forget(&key).await?;
        Ok(had_result)
    }

    #[cfg(feature = "idempotent")]
    async fn forget_only_result(&self, key: &Key) -> Result<bool, LockError> {
        self.reject_live_record(key).await?;

        let failed = |source| LockError::store(format!("forget the result of `{key}`"), source);
        let had_result = if self.engine.has_mark(key).await.map_err(failed)? {
            boxed(self.forget_marked(key, Forget::Result)).await?
        } else {
            self.engine.forget(key).await?
        };

        // Fail instead of returning `false`, which a caller that means to remove the job may ignore.
        if !had_result {
            boxed(self.reject_job(key)).await?;
        }
        Ok(had_result)
    }
}
