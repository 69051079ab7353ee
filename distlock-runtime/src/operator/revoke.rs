//! `LockManager::revoke`. It stands above the jobs, because a revoked key may be a job's.

#[cfg(feature = "idempotent")]
use crate::base::erased::boxed;
use crate::store::Holder;
use crate::{LockError, LockManager};

/// # Revoke a lock
impl LockManager {
    /// Revokes the lock on `key` from all its holders, without breaking mutual exclusion. Returns
    /// these holders, or none if the lock is free.
    ///
    /// A holder's next renewal fails, so within a third of its `ttl` its function stops with
    /// [`LostReason::Revoked`](crate::LostReason::Revoked). The next caller gets the lock when the
    /// holder has released it, or when its lease has run out. This method doesn't wait for that.
    ///
    /// A function that finishes before that renewal succeeds, and its result is saved. If it has
    /// handed the lock to the next call of its process, that call is stopped. A holder with an
    /// older version of distlock stops with [`LostReason::Gone`](crate::LostReason::Gone), saves no
    /// result, and leaves its lease to run out.
    ///
    /// A revoked run of a scheduled job is repeated only if its next due time hasn't come, it
    /// wasn't triggered, and the job isn't paused.
    ///
    /// # Errors
    ///
    /// Those of [`status`](Self::status). [`LockError::Store`] also if another client than distlock
    /// holds the lock, or a PostgreSQL transaction keeps it.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, or the store doesn't answer, any of the holders may be revoked.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::{LockManager, LostReason};
    /// use std::time::Duration;
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distlock::LockError> {
    /// let locks = LockManager::in_memory();
    /// let guard = locks.lock("order:42").ttl(Duration::from_secs(3)).acquire().await?;
    /// assert_eq!(locks.revoke("order:42").await?.len(), 1);
    /// assert_eq!(guard.lease().lost().await, LostReason::Revoked);
    /// # Ok(()) }
    /// ```
    #[doc(alias("force_unlock", "break_lock"))]
    pub async fn revoke(&self, key: impl Into<String>) -> Result<Vec<Holder>, LockError> {
        let key = key.into();
        let holders = self.revoke_holders(key.clone()).await?;
        #[cfg(feature = "idempotent")]
        if !holders.is_empty() {
            boxed(crate::jobs::note_revocation(self, &key, &holders)).await;
        }
        Ok(holders)
    }
}
