//! Suspends a lock, by transferring it to a token that only a ticket's owner can derive.
//!
//! The lease ends before the transfer is sent. From then on, the guard is responsible for the old
//! token and a `Claim` for the new one, so that both are released unless the ticket is returned.

use std::sync::Arc;
use std::time::Duration;

use super::LockGuard;
use crate::base::clock::Time;
use crate::call::acquire::claim::Claim;
use crate::call::acquire::transfer::{self, MIN_RETRIES};
use crate::call::engine::RETRY_PAUSE;
use crate::request::Acquisition;
use crate::store::{Cause, Store, StoreError, last_answer};
use crate::types::error::invalid;
use crate::types::options::Settings;
use crate::types::ticket::Ticket;
use crate::{LockError, LostReason};

impl LockGuard {
    /// Keeps the lock held for `duration` without this process, and returns a ticket that
    /// [resumes](crate::LockRequest::resume) it in any process.
    ///
    /// Nothing renews a suspended lock, and a crash or shutdown of this process doesn't affect it.
    /// Other callers find it busy until it is resumed and released, is revoked, or expires.
    /// `duration` must be between 100 ms and 24 h. You can [extend](crate::LockManager::extend) it
    /// later.
    ///
    /// The lock must be exclusive, with one key and no `min_hold`. Redis, PostgreSQL, MySQL, files
    /// and memory support this method. Redlock, etcd, ZooKeeper, Kubernetes and Valkey without Lua
    /// don't.
    ///
    /// # Errors
    ///
    /// After an error, there is no ticket, and the lock is released as if the guard had been
    /// dropped.
    ///
    /// - [`LockError::InvalidOption`] if the lock or the store doesn't support suspending, or if a
    ///   closure passed to [`Lease::spawn_blocking`](crate::Lease::spawn_blocking) is still running.
    /// - [`LockError::Lost`] if the lock was already lost or revoked.
    /// - [`LockError::Store`] if the store didn't confirm the change.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, distlock releases the lock in the background.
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
    /// let ticket = guard.suspend(Duration::from_secs(600)).await?;
    /// assert!(locks.lock("seat:12A").acquire().await.unwrap_err().is_busy());
    ///
    /// // Later, on any replica:
    /// locks.lock("seat:12A").resume(ticket).run(async { Ok(()) }).await
    /// # }
    /// ```
    #[doc(alias("hold", "reserve", "hand_off", "detach"))]
    pub async fn suspend(mut self, duration: Duration) -> Result<Ticket, LockError> {
        if let Err(error) = self.seal_for_suspension(duration) {
            // The watchdog retries a release that fails.
            let _ = self.release().await;
            return Err(error);
        }

        let ended = self.lease.end();
        let remaining = ended.map_err(|reason| self.lease.lost_error(reason))?;

        let Some(token) = self.take_token() else {
            return Err(self.lease.lost_error(LostReason::Released));
        };
        token.begin_release(self.lease.acquisition(), Time::FAR_FUTURE);

        let (ticket, mut claim) = self.new_ticket(duration);
        match self.transfer_to(&claim, remaining).await {
            Ok(true) => {
                claim.forget();
                token.transferred();
                claim.acquisition.reporter().suspended();
                Ok(ticket)
            }
            Ok(false) => {
                let reason = self.why_refused(remaining).await;
                self.lease.was_lost(reason, 0);
                Err(self.lease.lost_error(reason))
            }
            Err(error) if error.is(Cause::NoTransfers) => {
                claim.forget();
                let timeout = self.release_timeout(remaining);
                let _ = token
                    .release(&self.lease, None, timeout, Time::FAR_FUTURE)
                    .await;
                Err(transfer::unsupported("suspend", &self.call.engine))
            }
            Err(error) => {
                let operation = format!("suspend lock `{}`", self.lease.key());
                let attempts = claim.acquisition.request.attempts();

                // Release the old token first. After that, a late transfer can't succeed.
                drop(token);
                Err(claim.engine.store_error(operation, attempts, error))
            }
        }
    }

    /// Checks that the lock can be suspended, and prevents any more work from retaining it.
    fn seal_for_suspension(&self, duration: Duration) -> Result<(), LockError> {
        let request = self.lease.request();
        transfer::check("suspend", request.keys.len(), &request.settings)?;
        transfer::check_duration("suspend", duration)?;

        if self.lease.seal().is_none() {
            return Ok(());
        }
        let reason = "a `spawn_blocking` closure is still using the lock; await it first";
        Err(invalid("suspend", reason))
    }

    /// Finds out why the store has refused the transfer. Only a renewal reports a revocation.
    async fn why_refused(&self, remaining: Duration) -> LostReason {
        let acquisition = self.lease.acquisition();
        let locks = acquisition.locks(self.release_timeout(remaining));
        match last_answer(&locks, &*self.call.engine.store, Store::renew).await {
            Err(error) if error.is_revoked() => LostReason::Revoked,
            _ => LostReason::Gone,
        }
    }

    /// Returns a ticket, and the claim that releases the ticket's token when it is dropped.
    fn new_ticket(&self, ttl: Duration) -> (Ticket, Claim) {
        let request = self.lease.request();
        let settings = Settings {
            ttl,
            ..request.settings
        };
        let suspended = Arc::new(request.part(request.keys.clone(), &settings));

        let (ticket, token) = Ticket::new(self.lease.key());
        let acquisition = Acquisition::with_token(suspended, token);
        let mut claim = Claim::new(self.call.engine.clone(), acquisition);
        claim.begin_request();
        (ticket, claim)
    }

    /// Sends the transfer, and retries it after a transient error while the old lease lasts.
    /// Returns whether the lock was still held.
    async fn transfer_to(&self, claim: &Claim, remaining: Duration) -> Result<bool, StoreError> {
        let (engine, request) = (&self.call.engine, &claim.acquisition.request);
        let (timeout, end) = (self.release_timeout(remaining), Time::after(remaining));

        loop {
            request.count_attempt();
            let locks = claim.acquisition.locks(timeout);
            let answer = transfer::send(&*engine.store, self.lease.token(), &locks).await;
            let breaker = &engine.admission().breaker;
            breaker.record(&request.keys, answer.as_ref().err());

            let may_retry = request.attempts() <= MIN_RETRIES && Time::now() < end;
            match answer {
                // A store that reports `unsettled` has released the token, so it can't be reused.
                Err(error) if error.is_transient() && !error.is_unsettled() && may_retry => {
                    engine.wait_for(RETRY_PAUSE, std::future::pending()).await;
                }
                answer => return answer,
            }
        }
    }
}
