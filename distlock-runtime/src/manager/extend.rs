//! Extends a suspended lock, by transferring it from the ticket's token to that same token.
//!
//! Nothing here ever releases the token, so a failed or cancelled extension leaves the lock alone.

use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use super::LockManager;
use crate::admission::Lane;
use crate::base::clock::unix_millis;
use crate::call::{RETRY_PAUSE, transfer};
use crate::store::{Cause, Lock};
use crate::types::key::Keys;
use crate::{LockError, Ticket};

/// # Extend a suspended lock
impl LockManager {
    /// Keeps a [suspended](crate::LockGuard::suspend) lock held for at least `duration` from now.
    ///
    /// The ticket stays valid, and any process can call this method. An extension never shortens the
    /// time that is left, so it is safe to repeat, even concurrently. `duration` must be between
    /// 100 ms and 24 h.
    ///
    /// A lock that a function or a guard holds is renewed automatically, and doesn't need this method.
    ///
    /// # Errors
    ///
    /// An error never ends the suspension or uses up the ticket.
    ///
    /// - [`LockError::InvalidTicket`] if the lock has been resumed or revoked, or has expired.
    /// - [`LockError::InvalidOption`] if `duration` is out of range, or the store has no tickets.
    /// - [`LockError::Store`] if the store didn't confirm the extension after two retries, or is
    ///   known to be down or overloaded.
    /// - [`LockError::InvalidKey`] or [`LockError::ShuttingDown`]. See each variant for its causes.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the lock may or may not be extended. Its ticket stays valid.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::{LockError, LockManager};
    /// use std::time::Duration;
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), LockError> {
    /// let locks = LockManager::in_memory();
    /// let guard = locks.lock("seat:12A").acquire().await?;
    /// let ticket = guard.suspend(Duration::from_secs(60)).await?;
    ///
    /// locks.extend("seat:12A", &ticket, Duration::from_secs(600)).await?;
    /// locks.lock("seat:12A").resume(&ticket).run(async { Ok(()) }).await
    /// # }
    /// ```
    #[doc(alias("extend_hold", "prolong"))]
    pub async fn extend(
        &self,
        key: impl Into<String>,
        ticket: impl AsRef<str>,
        duration: Duration,
    ) -> Result<(), LockError> {
        self.extend_key(key.into(), ticket.as_ref(), duration).await
    }

    /// Extends a suspended lock from synchronous code.
    ///
    /// This is the blocking version of [`extend`](Self::extend).
    ///
    /// # Errors
    ///
    /// Returns the same errors as `extend`.
    pub fn extend_blocking(
        &self,
        key: impl Into<String>,
        ticket: impl AsRef<str>,
        duration: Duration,
    ) -> Result<(), LockError> {
        let extending = self.extend_key(key.into(), ticket.as_ref(), duration);
        self.engine.block_on(extending)?
    }

    async fn extend_key(&self, key: String, ticket: &str, ttl: Duration) -> Result<(), LockError> {
        let engine = &self.engine;
        let key = engine.key(key)?;
        transfer::check_duration("extend", ttl)?;

        let invalid_ticket = |is_malformed| LockError::InvalidTicket {
            key: key.to_string(),
            is_malformed,
        };
        let token = Ticket::token(ticket, key.as_str()).ok_or_else(|| invalid_ticket(true))?;
        let lock = Lock {
            owner: &engine.owner,
            timeout: engine.defaults.command_timeout,
            asked_at: unix_millis(),
            ..Lock::new(key.as_str(), token.as_str(), ttl)
        };

        let _call = engine.clone().enter()?;
        engine.migrated().await?;

        let failed =
            |attempts, error| engine.store_error(format!("extend lock `{key}`"), attempts, error);
        let (keys, mut attempts) = (Keys::from(key.clone()), 0);
        loop {
            attempts += 1;

            // An extension keeps a held lock, so it must not queue behind new acquisitions.
            let permit = engine
                .admit_briefly(&keys, Lane::Save, lock.timeout)
                .await
                .map_err(|error| failed(attempts, error))?;

            let locks = [lock];
            let sending = pin!(transfer::send(&*engine.store, lock.token, &locks));
            let answer = permit.watch(sending).await;
            let breaker = &engine.admission().breaker;
            breaker.record(&keys, answer.as_ref().err());
            drop(permit);

            match answer {
                Ok(true) => return Ok(()),
                Ok(false) => return Err(invalid_ticket(false)),
                Err(error) if error.is(Cause::NoTransfers) => {
                    return Err(transfer::unsupported("extend", engine));
                }
                Err(error) if error.is_transient() && attempts <= transfer::MIN_RETRIES => {
                    engine.wait_for(RETRY_PAUSE, pending()).await;
                }
                Err(error) => return Err(failed(attempts, error)),
            }
        }
    }
}
