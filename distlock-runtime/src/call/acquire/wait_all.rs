//! Waits for several locks.
//!
//! 1. One plain attempt asks for all keys at once.
//! 2. If that is refused, the call queues for one key after the other, and keeps those that it has.
//!    All callers use the same sorted order, so they can't deadlock.
//! 3. With all keys held, it asks for all of them again, under the tokens that they have. That
//!    gives them one lease and one fencing token.
//!
//! If a key was lost before step 3, the call releases the others, and repeats from step 2.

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
    /// Waits for several locks. Meanwhile, an idempotent call polls for its result.
    pub(super) async fn wait_for_several(&mut self) -> Result<Lease, NoLock> {
        let engine = self.call.engine.clone();
        let request = self.request();
        let waiting = boxed(self.wait_for_each());
        if request.result_key().is_none() {
            return waiting.await;
        }

        // Run both concurrently, so that a slow reply to one doesn't delay the other.
        select(
            waiting,
            boxed(async { Err(poll_for_result(&engine, request).await) }),
        )
        .await
        .factor_first()
        .0
    }

    /// Acquires the locks in the steps that the module describes.
    async fn wait_for_each(&mut self) -> Result<Lease, NoLock> {
        if let Some(lease) = self.try_first().await? {
            return Ok(lease);
        }

        let request = self.request();
        self.call.lane = Lane::Waiter;
        // Each part counts against `max_waiters` by itself.
        self.call.waiting = None;

        loop {
            let mut parts = Vec::with_capacity(request.keys.len());
            for key in request.keys.iter() {
                // If no time is left, a lock that is free is still acquired.
                let left = self.deadline.remaining().max(Duration::from_millis(1));
                let acquisition = Acquisition::new(Arc::new(request.for_key(key)));
                let mut part =
                    Acquiring::new(self.call.engine.clone().enter()?, &acquisition, Some(left));
                let (lease, _front) = boxed(part.wait_for_one()).await?;

                // The guard doesn't get the front, so this lock is never handed over.
                let part = LockGuard::new(part.call, lease, None);

                // If nobody polls this call any more, its locks expire one ttl after its deadline.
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

    /// Acquires the held `parts` again in one request. So they get one lease, which counts from
    /// now, and one fencing token.
    ///
    /// Returns `None` if somebody else has got one of the keys meanwhile, for example after a
    /// failover.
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
