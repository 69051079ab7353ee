//! Implements `LockManager::revoke` and `revoke_token`.
//!
//! This module sits above the `jobs` layer because the key may belong to a job.

#[cfg(feature = "idempotent")]
use crate::base::erased::boxed;
use crate::store::Holder;
use crate::types::error::invalid;
use crate::{LockError, LockManager};

/// # Revoke a lock
impl LockManager {
    /// Revokes the lock on `key` from all its holders, without breaking mutual exclusion.
    ///
    /// Returns the revoked holders, or an empty list if the lock is free.
    ///
    /// Each holder's next renewal fails, so its function stops with
    /// [`LostReason::Revoked`](crate::LostReason::Revoked) within a third of its `ttl`. The next
    /// caller can acquire the lock once the holder has released it or the lease has expired. This
    /// method doesn't wait for that to happen.
    ///
    /// A [suspended](crate::LockGuard::suspend) lock is released immediately, and its ticket stops
    /// working.
    ///
    /// This method doesn't reset a rate limit. A lock or permit whose function has finished stays
    /// held until its [`min_hold`](crate::LockRequest::min_hold) is up.
    ///
    /// If a function finishes before its next renewal, the call succeeds and its result is saved.
    /// However, the call may pass the revoked lock directly to a waiter in the same process. In
    /// that case, the waiter's function is stopped instead.
    ///
    /// If you revoke the lock of a running scheduled job, the run is normally repeated. It isn't
    /// repeated if it is too late to start, the job is already due again, the job is paused, or the
    /// run was triggered manually.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`status`](Self::status). Also returns [`LockError::Store`] if
    /// the lock is held by a client other than distlock, or by a PostgreSQL transaction, or if
    /// it keeps changing hands so quickly that each holder is gone before it can be revoked.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped or the store doesn't respond, some or all of the holders may still
    /// have been revoked. Each request names the token of one holder, so a delayed request doesn't
    /// affect a later acquisition.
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
    /// let guard = locks.lock("order:42").ttl(Duration::from_secs(10)).acquire().await?;
    /// assert_eq!(locks.revoke("order:42").await?.len(), 1);
    /// assert_eq!(guard.lease().lost().await, LostReason::Revoked);
    /// # Ok(()) }
    /// ```
    #[doc(alias("force_unlock", "break_lock"))]
    pub async fn revoke(&self, key: impl Into<String>) -> Result<Vec<Holder>, LockError> {
        self.revoke_matching(key.into(), None).await
    }

    /// Like [`revoke`](Self::revoke), but only for the holder that has `token`.
    ///
    /// Use this method to stop one of several readers or permit holders, or to leave the lock
    /// alone if another process has acquired it since you read the token from
    /// [`status`](Self::status). Consecutive calls in one process can share a token.
    /// Returns an empty list if no holder has the token.
    ///
    /// # Errors
    ///
    /// Returns [`LockError::InvalidOption`] if `token` is empty, and otherwise the same errors as
    /// `revoke`.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::LockManager;
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), distlock::LockError> {
    /// let locks = LockManager::in_memory();
    /// let _one = locks.lock("exports").permits(3).acquire().await?;
    /// let _other = locks.lock("exports").permits(3).acquire().await?;
    ///
    /// let stuck = locks.status("exports").await?.holders.remove(0);
    /// let token = stuck.token.unwrap_or_default();
    /// assert_eq!(locks.revoke_token("exports", &token).await?.len(), 1);
    /// # Ok(()) }
    /// ```
    pub async fn revoke_token(
        &self,
        key: impl Into<String>,
        token: &str,
    ) -> Result<Vec<Holder>, LockError> {
        let token = token.trim().to_ascii_lowercase();
        if token.is_empty() {
            return Err(invalid("token", "the token is empty"));
        }
        self.revoke_matching(key.into(), Some(&token)).await
    }

    async fn revoke_matching(
        &self,
        key: String,
        token: Option<&str>,
    ) -> Result<Vec<Holder>, LockError> {
        let holders = self.revoke_holders(key.clone(), token).await?;
        #[cfg(feature = "idempotent")]
        if !holders.is_empty() {
            boxed(crate::jobs::note_revocation(self, &key, &holders)).await;
        }
        Ok(holders)
    }
}
