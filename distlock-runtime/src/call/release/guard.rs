//! Defines [`LockGuard`], which owns acquired locks and releases them.
//!
//! Normally, [`LockGuard::release_as`] ends the lease and releases the locks in the store with one
//! request. There are four special cases:
//!
//! - A local caller is waiting and is eligible for the lock. It acquires the lock without a request
//!   (see `hand_over`).
//! - The call has a result, which is saved as part of the release. If it has an at-most-once mark
//!   but no result, the final write to the mark is sent before anything else (see `result`).
//! - Only `min_hold` delays the release (see `shorten`).
//! - The call is nested, its lease is retained, or it has a result but has lost its lock. The
//!   watchdog saves the result, and the outer call or `Drop` releases the locks.
//!
//! `Drop` finishes whatever `release_as` hasn't done, so `release_as` can safely fail or be
//! cancelled at any point. To avoid blocking, `Drop` passes the work to the last retention, the
//! next local caller or the watchdog.
//!
//! Invariant: the lease ends before the lock is released or handed over. This means that
//! `Lease::is_held` already returns `false` by the time this guard lets the next holder acquire the
//! lock.

mod hand_over;
mod result;
mod shorten;
#[cfg(feature = "idempotent")]
mod suspend;

use std::mem::DropGuard;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, mem};

use tokio::sync::OwnedSemaphorePermit;

use self::hand_over::Passed;
use super::{NotReleased, Unreleased, report};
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

/// A guard that holds a lock until you release it or drop the guard.
///
/// Dropping the guard never blocks. You can drop it on any thread, even outside a runtime.
///
/// A guard can't stop your code if the lock is lost, so call [`ensure_held`](Lease::ensure_held)
/// before each step that can't be undone. Alternatively, use the attribute or
/// [`LockRequest::run`](crate::LockRequest::run), both of which stop the work for you.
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
#[must_use = "the lock is released as soon as its guard is dropped, even by `let _ =`; use `let _guard =`"]
pub struct LockGuard {
    lease: Lease,
    call: ActiveCall,
    /// Whether the locks have been released, or are no longer this guard's responsibility.
    is_released: bool,
    /// Whether the acquisition was reported. If so, the guard must also report when it stops
    /// holding the lock. This is `false` for the individual locks of a call that waits for several
    /// keys.
    is_reported: bool,
    /// The result to save with the release.
    result: Option<Arc<CallResult>>,
    /// A result that a lower attribute has replayed from the saved record beside it. It becomes
    /// `result` only if the key's mark allows that.
    replay: Option<Box<(String, Arc<str>)>>,
    /// A scheduled cleanup that makes the watchdog save the result if this call doesn't.
    backup: Option<Parked>,
    /// The attempt of a call with `at_most_once`. Once the call has a result, the result takes
    /// ownership of the attempt.
    pub(in crate::call) attempt: Option<Arc<MarkedAttempt>>,
    /// Set if the call acquired its lock only to run `recover`, because the saved result is
    /// unreadable.
    pub(in crate::call) unreadable: Option<Box<UnreadableResult>>,
    /// This call's place at the front of the local queue, and the limits on how often and for how
    /// long the lock can still be handed over to other local callers.
    front: Option<(Front, HandOvers)>,
    /// The permits that a nested call holds to exclude its siblings.
    nested_locks: Vec<OwnedSemaphorePermit>,
    /// The locks that a nested call acquired in addition to those that the outer calls hold.
    pub(in crate::call) added: Option<Box<LockGuard>>,
    /// Lets the acquiring task acquire more locks during a shutdown. Locked functions never set
    /// this field, so it is boxed to keep their futures small.
    counted: Option<Box<CountedGuard>>,
}

impl LockGuard {
    /// Returns the lease, which you can use to check whether the lock is still held.
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Returns the duration of the lease.
    ///
    /// This is the `ttl` that you set on the request. If you didn't set a `ttl`, distlock uses the
    /// lock manager's default, raised if necessary to fit the request's `min_hold` and capped at
    /// its `max_hold`.
    pub fn ttl(&self) -> Duration {
        self.lease.settings().ttl
    }

    /// Releases the lock and waits for the store to confirm the release.
    ///
    /// This method waits no longer than the command timeout or the rest of the lease, whichever is
    /// shorter.
    ///
    /// If another call in this process is waiting for the lock, distlock may hand the lock directly
    /// to that call instead of releasing it in the store.
    ///
    /// If a closure passed to [`Lease::spawn_blocking`] is still running, this method returns
    /// immediately, and the lock is released when the closure finishes.
    ///
    /// # Errors
    ///
    /// - [`LockError::Lost`] if the lock was already lost.
    /// - [`LockError::Store`] if the store didn't confirm the release. distlock keeps trying to
    ///   release the lock in the background.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, distlock releases the lock in the background.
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

    /// Releases the locks in one of the ways listed in the module documentation. `Drop` finishes
    /// anything that this method doesn't.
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

    /// Ends the lease of a call that has no result, and then hands over or releases its lock.
    async fn release_in_store(&mut self, how: Release) -> Result<(), NotReleased> {
        let progress = self.call.engine.watchdog.unwatch(&self.lease);
        let remaining = self.lease.end().map_err(NotReleased::Lost)?;

        let timeout = self.release_timeout(remaining);

        // Box the release of parked locks, so that the future of an ordinary call stays small.
        let releasing = {
            let parked = match self.pass_on(progress, remaining) {
                Passed::All => return Ok(()),
                Passed::AllExcept(others) => Some(others),
                Passed::Nothing if how == Release::Background => {
                    Unreleased::park(&self.call.engine, self.lease.acquisition().clone())
                }
                Passed::Nothing => None,
            };
            parked.map(|locks| {
                self.is_released = true;
                let call = self.call.engine.clone().enter_again();
                boxed(locks.release(call, self.lease.clone(), timeout, how))
            })
        };
        if let Some(releasing) = releasing {
            return releasing.await;
        }

        let answer = self.send_release(timeout).await;
        report(
            &self.call.engine,
            &self.lease,
            self.lease.acquisition(),
            answer,
        )
    }

    /// Returns the timeout for a release.
    ///
    /// The timeout is shorter than the rest of the lease. Even if no reply arrives, the call
    /// therefore returns before another caller can acquire the lock.
    fn release_timeout(&self, remaining: Duration) -> Duration {
        self.lease
            .settings()
            .command_timeout
            .min(remaining.mul_f64(0.9))
    }

    /// Tells the local waiters that this call is about to give up its lock, so that they don't wait
    /// for it if it is no longer polled.
    fn announce_end(&self) {
        if let Some((front, _)) = &self.front {
            front.queue.expect_within(MAX_SILENCE);
        }
    }

    async fn send_release(&mut self, timeout: Duration) -> Result<ReleaseOutcome, StoreError> {
        self.announce_end();

        // After an error, the watchdog retries the release when this guard is dropped.
        let answer = release(&*self.call.engine.store, &self.acquisition(), timeout).await;
        self.is_released = answer.is_ok();
        answer
    }

    /// Returns the locks, together with the result to save.
    fn acquisition(&self) -> Acquisition {
        self.lease.acquisition().saving(self.result.clone())
    }

    /// Finishes a call without releasing the locks of its lease. This is used when an outer call or
    /// background work still needs the locks, or when they were lost.
    ///
    /// Only the additional locks that a nested call acquired are released.
    async fn end_without_release(&mut self, how: Release) -> Result<(), NotReleased> {
        if let Some(min_hold) = self.seal_for_shortening() {
            self.shorten(min_hold, how).await;
            return Ok(());
        }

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
            replay: None,
            backup: None,
            attempt: None,
            unreadable: None,
            front,
            nested_locks: Vec::new(),
            added: None,
            counted: None,
        }
    }

    /// Reports the acquisition. If a shutdown now rejects the caller, this releases the lock and
    /// fails.
    pub(in crate::call) fn reported(mut self) -> Result<LockGuard, LockError> {
        self.is_reported = true;
        // Log only now that the guard exists, so that the lock is released if the application's
        // logger panics.
        self.lease
            .reporter()
            .acquired(self.lease.any_fencing_token());

        // A call that has spent its ticket can't be repeated on another replica, so treat it as a
        // holder, which a shutdown waits for.
        match self.lease.request().suspended.get() {
            Some(_) => self.call.engine.ensure_not_closed()?,
            None => self.call.engine.ensure_open()?,
        }
        Ok(self)
    }

    /// Allows the calling task to acquire more locks during a shutdown, until this guard is
    /// dropped.
    pub(in crate::call) fn counted(mut self) -> LockGuard {
        self.counted = Some(Box::new(self.call.engine.guards.count()));
        self
    }

    /// Creates the guard for a nested call. Dropping the guard doesn't release the outer calls'
    /// locks.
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

    /// Drops the guard without releasing its lock, because another guard now holds that lock
    /// together with the call's other locks.
    pub(in crate::call) fn merge(mut self) {
        self.call.engine.watchdog.unwatch(&self.lease);
        self.is_released = true;
    }

    /// Returns what to drop when the lease is no longer retained. If only a save delays the release,
    /// the next local call waits for it.
    fn postponed(&mut self, is_saving: bool) -> Box<dyn Send> {
        let watchdog = &self.call.engine.watchdog;
        let release = is_saving.then(|| watchdog.begin_release(self.lease.request()));
        Box::new((self.take(), release))
    }

    /// Moves this guard's contents into a new guard, so that `drop` can postpone the release.
    fn take(&mut self) -> LockGuard {
        let mut rest = LockGuard::new(
            self.call.engine.clone().enter_again(),
            self.lease.clone(),
            None,
        );
        // `counted` lets the calling task acquire more locks during a shutdown. That permission
        // should end now rather than at the postponed release, so move `counted` into `rest`, the
        // empty guard that replaces `self` and is dropped right away.
        rest.counted = self.counted.take();
        mem::replace(self, rest)
    }
}

impl Drop for LockGuard {
    fn drop(&mut self) {
        self.save_if_lock_is_in_use();

        // If background work holds a `Retention` on the lease, postpone the release by moving the
        // locks into a new guard. Dropping the last `Retention` drops the new guard, which runs
        // this method again.
        if !self
            .lease
            .clone()
            .seal_or_defer(|is_saving| self.postponed(is_saving))
        {
            // Let the caller's span close. Otherwise, `min_hold` would be included in the duration
            // of the caller's request.
            if self.lease.settings().min_hold.is_some() {
                self.lease.request().context.leave_caller();
            }
            return;
        }

        // The final write to an at-most-once call's mark must happen before the next caller can
        // acquire the lock.
        if let Some(attempt) = self
            .attempt
            .take()
            .filter(|attempt| attempt.blocks_release())
        {
            // If the lock is lost and work is left, release the lock now and end the attempt later.
            let Some(work) = self.lease.retained_attempt() else {
                attempt.work_ended();
                return attempt.close_in_background(self.take());
            };
            work.defer(Box::new(DropGuard::new(attempt, |attempt| {
                attempt.work_ended();
                attempt.close_in_background(());
            })));
        }

        if self.is_released {
            // `end` fails only if the lease was lost, and the lease has already reported that.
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
            // Release even if the lease is lost. The call may still hold its other locks, or the
            // lock may still exist on a minority of the servers.
            let passed = self.lease.end().map(|left| self.pass_on(progress, left));
            if matches!(passed, Err(_) | Ok(Passed::Nothing)) {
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
