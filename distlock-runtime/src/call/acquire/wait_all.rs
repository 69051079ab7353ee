//! Waits for several locks.
//!
//! 1. The call makes one plain attempt to acquire all the locks together.
//! 2. If the store refuses, the call queues for one lock at a time, while holding those that it has
//!    already acquired. All callers use the same sorted order, so they can't deadlock.
//! 3. Once the call holds all the locks, it acquires them again in one request, using their
//!    existing tokens. This gives them a single lease and a single fencing token.
//!
//! If a lock is lost before step 3, the call releases the others and starts again from step 2.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select;

use super::acquiring::Acquiring;
use super::claim::{NoLock, Refused};
use super::result_poll::poll_for_result;
use crate::admission::Lane;
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::call::engine::RETRY_PAUSE;
use crate::call::release::guard::LockGuard;
use crate::lease::Lease;
use crate::request::Acquisition;

impl Acquiring<'_> {
    /// Waits for several locks. An idempotent call also polls for its result while it waits.
    pub(super) async fn wait_for_several(&mut self) -> Result<Lease, NoLock> {
        let engine = self.call.engine.clone();
        let request = self.request();
        let waiting = boxed(self.wait_for_each());
        if request.result_key().is_none() {
            return waiting.await;
        }

        // Wait for the locks and poll for the result concurrently, so that a slow reply to either
        // doesn't delay the other.
        select(
            waiting,
            boxed(async { Err(poll_for_result(&engine, request).await) }),
        )
        .await
        .factor_first()
        .0
    }

    /// Acquires the locks, following the steps in the module documentation.
    async fn wait_for_each(&mut self) -> Result<Lease, NoLock> {
        if let Some(lease) = self.try_first().await? {
            return Ok(lease);
        }

        let request = self.request();
        self.call.lane = Lane::Waiter;
        // Stop counting this call against `max_waiters`, because the wait for each key is counted
        // separately.
        self.call.waiting = None;

        loop {
            let mut parts = Vec::with_capacity(request.keys.len());
            for key in request.keys.iter() {
                // Allow at least 1 ms, so that the call can acquire an available lock even after
                // its deadline.
                let left = self.deadline.remaining().max(Duration::from_millis(1));
                let acquisition = Acquisition::new(Arc::new(request.for_key(key)));
                let mut part =
                    Acquiring::new(self.call.engine.clone().enter()?, &acquisition, Some(left));
                let (lease, _front) = boxed(part.wait_for_one()).await?;

                // Create the guard without `_front`, so that this lock is never handed over to a
                // local waiter.
                let part = LockGuard::new(part.call, lease, None);

                // Stop renewing at the call's deadline. If the call is no longer being polled, its
                // locks then expire one `ttl` later.
                self.call
                    .engine
                    .watchdog
                    .renew_until(part.lease(), self.deadline);
                parts.push(part);
            }

            let together = self.acquire_together(&parts).await;
            self.claim.undo();
            if let Some(lease) = together? {
                for part in parts {
                    part.merge();
                }
                return Ok(lease);
            }
        }
    }

    /// Reacquires the `parts` that the call already holds, in one request. This gives them a single
    /// fencing token and a single lease, which starts now.
    ///
    /// Returns `None` if another caller has acquired one of the locks in the meantime, for example
    /// after a failover.
    async fn acquire_together(&mut self, parts: &[LockGuard]) -> Result<Option<Lease>, NoLock> {
        let all = Acquisition::of_parts(
            self.request().clone(),
            parts.iter().map(|part| part.lease().acquisition()),
        );
        self.claim.replace(all);

        loop {
            let refused = match self
                .try_acquire(self.deadline_for_an_answer(), None)
                .await?
            {
                Some(Ok(lease)) => return Ok(Some(lease)),
                Some(Err(refused)) => refused,
                None => Refused::out_of_time(),
            };

            if refused.is_permanent() || Time::now() >= self.deadline {
                return Err(self.give_up(refused));
            }

            refused.report(self.acquisition);
            if let Refused::Held(_) = refused {
                return Ok(None);
            }

            self.call.engine.pause(RETRY_PAUSE).await?;
        }
    }
}
