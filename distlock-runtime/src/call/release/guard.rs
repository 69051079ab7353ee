//! [`LockGuard`], the owner of acquired locks, and their release.
//!
//! In the plain case, [`LockGuard::release_as`] ends the lease, and releases the locks in the store with
//! one request. These cases differ:
//!
//! - A local caller waits, and may have the lock. It gets the lock without a request (`hand_over`).
//! - The call has a result, which the release saves. Or it has an at-most-once mark and no result,
//!   and the mark's last write is sent before anything else (`result`).
//! - The call is nested, its lease is retained, or it has a result but has lost its lock. The
//!   watchdog saves the result, and the locks are left to the outer call or to `Drop`.
//!
//! `Drop` does whatever `release_as` hasn't done, without blocking: it passes the work to the last
//! retention, to the next local caller, or to the watchdog. So `release_as` may fail or be cancelled at
//! any point.
//!
//! Invariant: the lease ends before the lock is released or handed over. So `Lease::is_held` is
//! already false when this guard lets the next holder in.

mod hand_over;
mod result;

use std::sync::Arc;
use std::time::Duration;
use std::{fmt, mem};

use tokio::sync::OwnedSemaphorePermit;

use super::{NotReleased, release_in_background, report};
use crate::admission::Lane;
use crate::base::erased::boxed;
use crate::call::at_most_once::{MarkedAttempt, UnreadableResult};
use crate::call::engine::holders::CountedGuard;
use crate::call::engine::{ActiveCall, Engine};
use crate::lease::{Lease, Parked, ReleaseOutcome, release};
use crate::queue::{Front, HandOvers, MAX_SILENCE};
use crate::request::{Acquisition, CallResult};
use crate::store::StoreError;
use crate::{LockError, Release};

/// Holds a lock until you release or drop the guard. Dropping it never blocks, and works on any
/// thread and outside of a runtime.
///
/// A guard can't stop your code when the lock is lost. So call [`ensure_held`](Lease::ensure_held)
/// before each step that can't be undone. Or use the attribute or
/// [`LockRequest::run`](crate::LockRequest::run), which stop the work for you.
///
/// # Examples
///
/// ```
/// use distlock::LockManager;
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), distlock::LockError> {
/// let locks = LockManager::in_memory();
/// let guard = locks.lock("order:42").acquire().await?;
/// guard.lease().ensure_held()?;
/// guard.release().await
/// # }
/// ```
#[must_use = "the lock is released as soon as its guard is dropped"]
pub struct LockGuard {
    lease: Lease,
    call: ActiveCall,
    /// Whether this guard has nothing left to release.
    is_released: bool,
    /// Whether the acquisition was reported, so that its end has to be reported, too. False for the
    /// single locks of a call that waits for several.
    is_reported: bool,
    /// The result to save with the release.
    result: Option<Arc<CallResult>>,
    /// The parked cleanup that takes over if this call doesn't manage to save its result.
    backup: Option<Parked>,
    /// Set for a call with `at_most_once`, until its result takes care of the mark.
    pub(in crate::call) attempt: Option<Arc<MarkedAttempt>>,
    /// Set if the call holds its lock only to run `recover` in place of an unreadable result.
    pub(in crate::call) unreadable: Option<Box<UnreadableResult>>,
    /// The front of the local queue in which this call has waited, and the lock's hand-over budget.
    front: Option<(Front, HandOvers)>,
    /// The permits with which a nested call excludes its siblings.
    nested_locks: Vec<OwnedSemaphorePermit>,
    /// The locks that a nested call has acquired on top of those of the outer calls.
    added: Option<Box<LockGuard>>,
    /// Makes the acquiring task a holder during a shutdown. Boxed to keep the futures of locked
    /// functions small, which never have one.
    counted: Option<Box<CountedGuard>>,
}

impl LockGuard {
    /// Returns the lease, which knows whether the lock is still held.
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Returns the length of the lease. This is the `ttl` of the request, or else that of the lock
    /// manager. If the request sets only a `max_hold` that is shorter, that counts.
    pub fn ttl(&self) -> Duration {
        self.lease.settings().ttl
    }

    /// Frees the lock, and waits until the store has confirmed it, or hands the lock to a waiting
    /// call of this process. This takes no longer than the command timeout, and no longer than the
    /// rest of the lease. While a closure of [`Lease::spawn_blocking`] runs, this returns at once,
    /// and the lock is freed after it.
    ///
    /// # Errors
    ///
    /// - [`LockError::Lost`] if the lock had been lost before.
    /// - [`LockError::Store`] if no answer came. distlock then goes on freeing the lock in the
    ///   background.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, distlock frees the lock in the background.
    #[doc(alias("unlock"))]
    pub async fn release(mut self) -> Result<(), LockError> {
        self.release_as(Release::Confirmed)
            .await
            .map_err(|why| match why {
                NotReleased::Lost(reason) => self.lease.lost_error(reason),
                NotReleased::Failed(source) => {
                    LockError::store(format!("release lock `{}`", self.lease.key()), source)
                }
            })
    }

    /// Releases the locks, in one of the ways that the module lists. `Drop` finishes what this
    /// leaves undone.
    pub(in crate::call) async fn release_as(&mut self, how: Release) -> Result<(), NotReleased> {
        if self.attempt.is_some() && !boxed(self.close_mark_before_release()).await {
            return self.lease.check().map_err(NotReleased::Lost);
        }

        let is_late = self.result.is_some() && !self.lease.is_held();
        if is_late || self.lease.is_nested() || !self.lease.seal() {
            return boxed(self.end_without_release(how)).await;
        }

        match self
            .result
            .as_ref()
            .map(|result| Lane::of_result(&result.text))
        {
            Some(lane @ Lane::Upload(_)) => boxed(self.upload_and_release(lane)).await,
            Some(_) => self.save_and_release().await,
            None => self.release_in_store(how).await,
        }
    }

    /// Ends the lease of a call without a result, and hands its lock over or releases it.
    async fn release_in_store(&mut self, how: Release) -> Result<(), NotReleased> {
        let progress = self.call.engine.watchdog.unwatch(&self.lease);
        let remaining = self.lease.end().map_err(NotReleased::Lost)?;

        if self.pass_on(progress, remaining) {
            return Ok(());
        }

        let timeout = self.release_timeout(remaining);
        if how == Release::Background
            && let Some(parked) = self
                .call
                .engine
                .watchdog
                .park_released(self.lease.acquisition())
        {
            self.is_released = true;
            let call = self.call.engine.clone().enter_again();
            return release_in_background(call, self.lease.clone(), parked, timeout).await;
        }

        let answer = self.send_release(timeout).await;
        report(&self.call.engine, &self.lease, answer)
    }

    /// Returns the timeout of a release. It is shorter than the rest of the lease, so that without
    /// a reply the call still returns before others can get the lock.
    fn release_timeout(&self, remaining: Duration) -> Duration {
        self.lease
            .settings()
            .command_timeout
            .min(remaining.mul_f64(0.9))
    }

    async fn send_release(&mut self, timeout: Duration) -> Result<ReleaseOutcome, StoreError> {
        if let Some((front, _)) = &self.front {
            front.queue.expect_within(MAX_SILENCE);
        }

        // After an error, the watchdog retries the release when this guard is dropped.
        let answer = release(&*self.call.engine.store, &self.acquisition(), timeout).await;
        self.is_released = answer.is_ok();
        answer
    }

    /// Returns the locks, with the result to save.
    fn acquisition(&self) -> Acquisition {
        self.lease.acquisition().saving(self.result.clone())
    }

    /// Ends a call without releasing its lease's locks: an outer call or a retention keeps them, or
    /// they are lost. Only the keys that a nested call has added are released.
    async fn end_without_release(&mut self, how: Release) -> Result<(), NotReleased> {
        self.save_while_held().await;
        self.lease.check().map_err(NotReleased::Lost)?;

        match &mut self.added {
            Some(added) if added.lease.seal() => added.release_in_store(how).await,
            _ => Ok(()),
        }
    }

    pub(in crate::call) fn new(
        mut call: ActiveCall,
        lease: Lease,
        front: Option<(Front, HandOvers)>,
    ) -> LockGuard {
        // The call no longer counts against `max_waiters`.
        call.waiting = None;
        LockGuard {
            lease,
            call,
            is_released: false,
            is_reported: false,
            result: None,
            backup: None,
            attempt: None,
            unreadable: None,
            front,
            nested_locks: Vec::new(),
            added: None,
            counted: None,
        }
    }

    /// Reports the acquisition. Fails, and releases the lock, if a shutdown refuses the caller by
    /// now.
    pub(in crate::call) fn reported(mut self) -> Result<LockGuard, LockError> {
        self.is_reported = true;
        // The application's log may panic. Then this guard releases the lock.
        self.lease
            .reporter()
            .acquired(self.lease.any_fencing_token());
        self.call.engine.ensure_open()?;
        Ok(self)
    }

    /// Lets the calling task take further locks during a shutdown, until this guard is dropped.
    pub(in crate::call) fn counted(mut self) -> LockGuard {
        self.counted = Some(Box::new(self.call.engine.guards.count()));
        self
    }

    /// Creates the guard of a nested call. The outer calls keep their locks when it ends.
    pub(in crate::call) fn nested(
        call: ActiveCall,
        lease: Lease,
        nested_locks: Vec<OwnedSemaphorePermit>,
        added: Option<LockGuard>,
    ) -> LockGuard {
        let mut guard = LockGuard::new(call, lease, None);
        guard.is_released = true;
        guard.nested_locks = nested_locks;
        guard.added = added.map(Box::new);
        guard
    }

    pub(in crate::call) fn engine(&self) -> &Arc<Engine> {
        &self.call.engine
    }

    /// Drops the guard without a release, because another guard now holds this lock as one of
    /// several.
    pub(in crate::call) fn merge(mut self) {
        self.call.engine.watchdog.unwatch(&self.lease);
        self.is_released = true;
    }

    /// Moves the duties of this guard into the returned one, so that `drop` can defer them.
    fn take(&mut self) -> LockGuard {
        let mut rest = LockGuard::new(
            self.call.engine.clone().enter_again(),
            self.lease.clone(),
            None,
        );
        // `rest` replaces `self`, and is dropped with it. It gets `counted`, so that the calling
        // task stops being a holder now.
        rest.counted = self.counted.take();
        mem::replace(self, rest)
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        // If the lease is retained, the last retention drops the moved guard, and this runs again.
        if !self.lease.clone().seal_or_defer(|| Box::new(self.take())) {
            // Otherwise `min_hold` would count as time of the caller's request.
            if self.lease.settings().min_hold.is_some() {
                self.lease.request().context.leave_caller();
            }
            return;
        }

        // The mark has to be closed before the next caller can get the lock.
        if let Some(attempt) = self
            .attempt
            .take()
            .filter(|attempt| attempt.blocks_release())
        {
            attempt.work_ended();
            return attempt.close_in_background(self.take());
        }

        if self.is_released {
            // `end` fails only for a lost lease, which has reported its loss itself.
            let _ = self.lease.end();
        } else if self.result.is_some() {
            let _ = self.lease.end();
            self.call.engine.watchdog.save_and_release(
                &self.lease,
                self.acquisition(),
                self.backup.take(),
            );
        } else {
            let progress = self.call.engine.watchdog.unwatch(&self.lease);
            // Release even if the lease is lost: other keys of the call may still be held, or the
            // lock may remain on a minority of servers.
            if !self
                .lease
                .end()
                .is_ok_and(|remaining| self.pass_on(progress, remaining))
            {
                self.call.engine.watchdog.release(self.acquisition());
            }
        }

        if self.is_reported {
            self.lease.reporter().ended(self.lease.held_for());
        }
    }
}

impl fmt::Debug for LockGuard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockGuard")
            .field("lease", &self.lease)
            .finish_non_exhaustive()
    }
}
