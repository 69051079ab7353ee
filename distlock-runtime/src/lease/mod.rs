//! Leases: how long a held lock can be relied on, how it is renewed, and how it is released when
//! its call can't release it.
//!
//! # Data
//!
//! A [`Lease`] is shared between a call and the [`Watchdog`]. Its state is a single atomic
//! [`Phase`]:
//!
//! ```text
//!               ┌─ the call ends ─▶ Ended ─ the release finds the lock gone ─┐
//! Until(time) ──┤                                                            ▼
//!   ▲   │       └─ the time passes, the store reports a loss, shutdown ─▶ Lost(reason)
//!   └───┘ a renewal succeeds in time
//! ```
//!
//! A lease belongs to one call, but its token can outlive that call. Each token therefore has a
//! record (`record.rs`) with its own state machine (`state.rs`). The token's owner (`owner.rs`) and
//! the watchdog both drive that machine, and find the records in one table (`tokens.rs`).
//!
//! # Invariants
//!
//! - The deadline is measured from before the request was sent, and is reduced by a margin for
//!   clock drift. The lease therefore expires in this process before the lock expires in the store.
//! - Expiry doesn't depend on the watchdog, because every check compares the deadline with the
//!   clock.
//! - A lease is only valid in the process that acquired it, and not in a forked child.
//! - Every phase change is a compare-and-swap, and none leads from `Ended` or `Lost` back to
//!   `Until`. This means that a late renewal can't revive a lease, and that a loss is announced
//!   exactly once.
//!
//! A nested call's lease has no token or deadline of its own (`nesting.rs`). Work that outlives its
//! call can delay the end of its lease (`retention.rs`).

mod phase;
mod nesting;
mod retention;
mod timing;
mod state;
mod retry;
mod record;
mod tokens;
mod owner;
mod waiting;
mod watchdog;
mod thread;
mod renewals;
mod release;
mod save_task;
mod save;
mod transaction;

use std::fmt;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::task::Waker;
use std::time::Duration;

use futures_util::future::select_all;
use futures_util::task::AtomicWaker;
use tokio::sync::{Notify, Semaphore};

pub(crate) use self::owner::{Leased, PATIENCE, TokenGuard};
use self::phase::{AtomicPhase, Phase};
use self::record::TokenRecord;
pub(crate) use self::release::{NotReleased, expire_after};
pub(crate) use self::retention::{Retained, Retention};
#[cfg(feature = "idempotent")]
pub(crate) use self::save::{TOMBSTONE, save};
pub(crate) use self::timing::deadline;
pub(crate) use self::tokens::Tokens;
pub(crate) use self::watchdog::Watchdog;
use crate::base::clock::Time;
use crate::base::process::Process;
use crate::base::sync::{Mutex, when};
use crate::events::Reporter;
use crate::request::{Acquisition, Request};
use crate::types::key::Key;
use crate::types::options::{Origin, Settings};
use crate::{FencingToken, LockError, LostReason, events};

#[cfg(test)]
thread_local! {
    /// Lets the simulation see each lease that has a token.
    pub(crate) static ON_WATCH: std::cell::Cell<fn(&Lease)> = const { std::cell::Cell::new(|_| ()) };
}

/// A handle for checking whether a lock is still held.
///
/// A `Lease` is cheap to clone. It can't release the lock, and keeping a clone doesn't keep the
/// lock held. To delay the release, use [`spawn_blocking`](Self::spawn_blocking).
///
/// In an annotated function, `lease = lease` creates a variable of this type.
///
/// # Examples
///
/// ```
/// use distlock::LockManager;
/// use std::time::Duration;
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), distlock::LockError> {
/// let locks = LockManager::in_memory();
/// let guard = locks.lock("order:42").acquire().await?;
/// let lease = guard.lease().clone();
/// assert!(lease.is_held() && lease.remaining() > Duration::from_secs(29));
///
/// guard.release().await?;
/// assert!(lease.ensure_held().is_err());
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Lease(Arc<Inner>);

/// The shared state of a lease.
///
/// The fields that a renewal needs come first, so that they fit in a few cache lines. With
/// thousands of leases, renewals spend most of their time waiting for memory.
#[repr(C)]
struct Inner {
    /// The record of the lease's token. A nested call has none.
    record: Weak<TokenRecord>,
    /// A unique ID, which is higher than those of all outer leases.
    number: u64,
    state: AtomicPhase,
    process: Process,
    acquisition: Acquisition,
    /// When a renewal next has to check that the lease won't last beyond the deadline (horizon) of
    /// any at-most-once mark. The time is in nanoseconds.
    next_horizon_check: AtomicU64,
    /// The state of at-most-once calls.
    mark_state: OnceLock<Box<Mutex<mark::MarkState>>>,
    /// The leases that hold the locks of a nested call. Empty for any other call.
    outer: Box<[Lease]>,
    /// All leases that a nested call depends on, without duplicates. Each comes before its own
    /// outer leases.
    ancestors: Box<[Lease]>,
    /// The fencing token. A nested call may set or raise it.
    fencing_token: Mutex<Option<FencingToken>>,
    /// The time from which `max_hold` is measured.
    acquired: Time,
    /// When the lock was lost, if it was.
    lost_at: OnceLock<Time>,
    /// The index of the key that was lost first.
    lost_key: AtomicUsize,
    /// Notified when the lock is lost and when a shutdown starts. For [`Lease::stopping`], it is
    /// also notified when the lock is released.
    lost: Notify,
    stop: stopping::Stop,
    /// The task that polls the function. Woken if the lock is lost.
    body: AtomicWaker,
    /// The leases of nested calls. Their tasks are woken when this lease ends, because a nested
    /// call may have moved to another task.
    nested: Mutex<Vec<Weak<Inner>>>,
    /// The leases of the function's other attributes.
    stacked: Mutex<Vec<WeakLease>>,
    transaction: transaction::Transaction,
    retentions: Mutex<retention::Retentions>,
    /// One read-write lock per key, which provides mutual exclusion between concurrent nested
    /// calls.
    nested_locks: OnceLock<Box<[Arc<Semaphore>]>>,
}

/// # Check that the lock is held
impl Lease {
    /// Returns an error if the lock is no longer held.
    ///
    /// Call this immediately before any step that can't be undone.
    ///
    /// # Errors
    ///
    /// Returns [`LockError::Lost`] if the lock has been lost or released. If it was released, the
    /// error's reason is [`LostReason::Released`].
    pub fn ensure_held(&self) -> Result<(), LockError> {
        self.check().map_err(|reason| self.lost_error(reason))
    }

    /// Returns `true` if the lock is currently held.
    pub fn is_held(&self) -> bool {
        !self.remaining().is_zero()
    }

    /// Returns how long the lease remains valid without another renewal.
    ///
    /// Returns zero if the lock has been lost or released.
    ///
    /// The lease expires slightly earlier than the lock in the store, so that your function stops
    /// in time.
    pub fn remaining(&self) -> Duration {
        let own = |lease: &Lease| match lease.phase() {
            Phase::Until(_) if lease.is_nested() => Duration::MAX,
            Phase::Until(deadline) => deadline.remaining(),
            _ => Duration::ZERO,
        };
        let ancestors = self.0.ancestors.iter();
        ancestors.map(own).fold(own(self), Duration::min)
    }

    /// Waits until the lock is lost, and returns the reason.
    ///
    /// If the lock is released instead, this future never completes.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. If you drop the future and call the method again, it still
    /// reports a loss that happened in between.
    pub async fn lost(&self) -> LostReason {
        select_all(
            self.roots()
                .into_iter()
                .map(|root| Box::pin(root.own_loss())),
        )
        .await
        .0
    }

    /// Waits until this root lease is lost.
    async fn own_loss(&self) -> LostReason {
        when(&self.0.lost, || {
            self.check()
                .err()
                .filter(|reason| *reason != LostReason::Released)
        })
        .await
    }
}

/// # Tokens and keys
impl Lease {
    /// Returns the fencing token, if the call requested one.
    ///
    /// All keys of a call share the same token. A nested call, which is a call made inside a locked
    /// function, reuses the outer call's lock and token.
    ///
    /// If a nested call adds keys, it receives a higher token. From then on, this method returns
    /// the higher token for the outer call as well.
    pub fn fencing_token(&self) -> Option<FencingToken> {
        if !self.settings().fencing_token {
            return None;
        }
        self.any_fencing_token()
    }

    /// Returns the lock token, a UUID that identifies the lock's holder in the store and the logs.
    ///
    /// It isn't public because it doesn't identify a call. Nested calls share one token, and so do
    /// calls that hand the lock over to each other.
    pub(crate) fn token(&self) -> &str {
        self.0.acquisition.token()
    }

    /// Returns the lock's key.
    ///
    /// If the call has several keys, this returns the one that was specified first. In an
    /// idempotent call, that is the key that identifies the work.
    pub fn key(&self) -> &str {
        self.request().keys.given_first().as_str()
    }

    /// Returns the keys of all locks that were acquired together, in the order in which they were
    /// acquired.
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.request().keys.iter().map(Key::as_str)
    }
}

// These modules are declared here so that the API docs list their methods after the ones above.
mod stopping;
mod mark;

impl Lease {
    /// Returns a placeholder lease that has already ended. A function body receives it if the body
    /// runs outside of its locked call.
    pub(crate) fn none() -> Lease {
        let acquisition = Acquisition::new(Arc::new(Request::nothing()));
        Lease::new(
            acquisition,
            None,
            Weak::new(),
            Box::default(),
            Time::default(),
        )
    }

    /// Creates a lease, which isn't valid until its phase is started.
    fn new(
        acquisition: Acquisition,
        fencing_token: Option<FencingToken>,
        record: Weak<TokenRecord>,
        outer: Box<[Lease]>,
        acquired: Time,
    ) -> Lease {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        Lease(Arc::new(Inner {
            acquisition,
            next_horizon_check: Time::FAR_FUTURE.as_nanos().into(),
            mark_state: OnceLock::new(),
            ancestors: nesting::ancestors(&outer),
            outer,
            fencing_token: Mutex::new(fencing_token),
            acquired,
            state: AtomicPhase::new(Phase::Ended),
            process: Process::current(),
            lost_at: OnceLock::new(),
            lost_key: AtomicUsize::new(0),
            lost: Notify::new(),
            stop: stopping::Stop::default(),
            number: NUMBER.fetch_add(1, Ordering::Relaxed),
            record,
            body: AtomicWaker::new(),
            nested: Mutex::default(),
            stacked: Mutex::default(),
            transaction: transaction::Transaction::default(),
            retentions: Mutex::default(),
            nested_locks: OnceLock::new(),
        }))
    }

    /// Returns how much longer the lock of an ended lease is valid, or zero once it is no longer
    /// renewed.
    pub(crate) fn kept_for(&self) -> Duration {
        let record = self.0.record.upgrade();
        let renewal = record.and_then(|record| record.entry.lock().active_renewal().copied());
        renewal.map_or_default(|renewal| renewal.end().remaining())
    }

    /// Returns the state of the lease's token.
    fn state(&self) -> Option<state::State> {
        Some(self.0.record.upgrade()?.entry.lock().state)
    }

    pub(crate) fn request(&self) -> &Arc<Request> {
        &self.0.acquisition.request
    }

    pub(crate) fn settings(&self) -> &Settings {
        &self.request().settings
    }

    pub(crate) fn reporter(&self) -> Reporter<'_> {
        self.0.acquisition.reporter()
    }

    pub(crate) fn acquisition(&self) -> &Acquisition {
        &self.0.acquisition
    }

    /// Returns the fencing token that came with the lock, even if this call didn't ask for one.
    pub(crate) fn any_fencing_token(&self) -> Option<FencingToken> {
        *self.0.fencing_token.lock()
    }

    /// Returns the phase. In a forked child, nothing renews the lease, and the parent may release
    /// it at any time, so it is lost.
    fn phase(&self) -> Phase {
        match self.0.state.phase() {
            Phase::Until(_) if self.0.process.has_forked() => Phase::Lost(LostReason::Forked),
            phase => phase,
        }
    }

    /// Checks that the lock is held, and marks the lease as lost if its deadline has passed. After
    /// a release, the error is [`LostReason::Released`].
    pub(crate) fn check(&self) -> Result<(), LostReason> {
        // A loss is reported rather than a release, because losing one lease is what releases the
        // others. A nested call that ended after a loss must also pass it on to its detached work.
        let mut outcome = self.check_own();
        for ancestor in &self.0.ancestors {
            let own = ancestor.check_own();
            if matches!(outcome, Ok(()) | Err(LostReason::Released)) {
                outcome = own.and(outcome);
            }
        }
        outcome
    }

    /// Like [`check`](Self::check), but ignores the outer leases.
    fn check_own(&self) -> Result<(), LostReason> {
        match self.phase() {
            Phase::Until(_) if self.is_nested() => Ok(()),
            Phase::Until(deadline) => self.check_at(deadline, Time::now()),
            Phase::Ended => Err(LostReason::Released),
            Phase::Lost(reason) => Err(reason),
        }
    }

    /// Marks the lease as lost if `deadline` has passed at `now`.
    fn check_at(&self, deadline: Time, now: Time) -> Result<(), LostReason> {
        if now < deadline {
            return Ok(());
        }

        let reason = match self.settings().max_hold {
            Some(max_hold) if self.hold_age() >= max_hold => LostReason::HeldTooLong,
            _ => LostReason::Expired,
        };

        // The watchdog may have extended the lease since `deadline` was read, so the
        // compare-and-swap tests the current deadline again.
        let is_over = |phase| matches!(phase, Phase::Until(deadline) if deadline <= now);
        match self.0.state.change_if(is_over, Phase::Lost(reason)) {
            Ok(_) => {
                self.announce(reason);
                Err(reason)
            }
            Err(Phase::Until(_)) => Ok(()),
            Err(Phase::Lost(reason)) => Err(reason),
            Err(Phase::Ended) => Err(LostReason::Released),
        }
    }

    /// Moves the deadline to `until`. Returns `false` if the lease is no longer held at `now`.
    ///
    /// An expired lease must never be revived, because the locked function might already have seen
    /// that its lock was lost.
    fn extend(&self, until: Time, now: Time) -> bool {
        let lasts = |phase| matches!(phase, Phase::Until(deadline) if now < deadline);
        self.0.state.change_if(lasts, Phase::Until(until)).is_ok()
    }

    /// Marks the lease as lost, unless it is already lost or ended. `key` is the index of the lost
    /// key.
    pub(crate) fn lose(&self, reason: LostReason, key: usize) {
        self.lose_if(|phase| matches!(phase, Phase::Until(_)), reason, key);
    }

    fn lose_if(&self, test: impl Fn(Phase) -> bool, reason: LostReason, key: usize) {
        // Store the key first, because the call may see the new phase before it is woken. If two
        // losses race, it doesn't matter which key is stored, since both were lost.
        if test(self.0.state.phase()) {
            self.0.lost_key.store(key, Ordering::Relaxed);
        }

        if self.0.state.change_if(test, Phase::Lost(reason)).is_ok() {
            self.announce(reason);
        }
    }

    /// Ends the lease at the end of its call, and returns the time that it had left.
    ///
    /// # Errors
    ///
    /// Returns the reason for the loss if the lock had already been lost.
    pub(crate) fn end(&self) -> Result<Duration, LostReason> {
        let deadline = match self.phase() {
            Phase::Until(deadline) => deadline,
            Phase::Lost(reason) => return Err(reason),
            Phase::Ended => return Ok(Duration::ZERO),
        };

        // A lease whose deadline has passed is lost, even if nobody has noticed that yet.
        let now = Time::now();
        self.check_at(deadline, now)?;

        match self
            .0
            .state
            .change_if(|phase| matches!(phase, Phase::Until(_)), Phase::Ended)
        {
            Ok(Phase::Until(deadline)) => {
                self.wake_nested();
                self.wake_stopping();
                self.hand_off_marks();
                Ok(deadline.saturating_since(now))
            }
            Err(Phase::Lost(reason)) => Err(reason),
            _ => Ok(Duration::ZERO),
        }
    }

    /// Marks an ended lease as lost, because its last request found that it didn't hold the lock.
    pub(crate) fn was_lost(&self, reason: LostReason, key: usize) {
        self.lose_if(|phase| phase == Phase::Ended, reason, key);
    }

    /// Returns whether the call has ended the lease, and no loss is known.
    pub(crate) fn has_ended(&self) -> bool {
        self.0.state.phase() == Phase::Ended
    }

    /// Reports a loss and wakes everything that depends on the lease. This is only called by the
    /// thread that changed the phase.
    fn announce(&self, reason: LostReason) {
        self.0.lost_at.get_or_init(Time::now);

        // Log first, because the caller may exit the process as soon as it wakes up. The caller
        // must still be woken if logging panics.
        let reporter = self.reporter();
        let _ = events::contained(|| match reason {
            LostReason::Shutdown if self.settings().origin == Origin::Leader => {
                reporter.leader_stopped(self.held_for());
            }
            _ => reporter.lost(reason, self.held_for()),
        });

        self.0.body.wake();
        self.wake_nested();
        self.0.lost.notify_waiters();
        self.hand_off_marks();
    }

    #[cfg(feature = "postgres")]
    pub(crate) fn acquired(&self) -> Time {
        self.0.acquired
    }

    /// Returns how long the lock has been held, or how long it was held before it was lost.
    pub(crate) fn held_for(&self) -> Duration {
        self.0
            .lost_at
            .get()
            .copied()
            .unwrap_or_else(Time::now)
            .saturating_since(self.0.acquired)
    }

    /// Returns the time since the loss was noticed, or zero if there was none.
    pub(crate) fn lost_for(&self) -> Duration {
        self.0
            .lost_at
            .get()
            .map_or(Duration::ZERO, |lost_at| lost_at.age())
    }

    /// Returns the error for a lost lock. In a nested call, the error contains the key of the outer
    /// lease that was lost.
    pub(crate) fn lost_error(&self, reason: LostReason) -> LockError {
        let lease = self
            .roots()
            .into_iter()
            .find(|root| root.0.state.phase() == Phase::Lost(reason))
            .unwrap_or(self);
        let key = lease
            .request()
            .keys
            .at(lease.0.lost_key.load(Ordering::Relaxed));

        LockError::Lost {
            key: key.to_string(),
            reason,
            held_for: lease.held_for(),
            is_after_work: false,
        }
    }

    /// Registers the task that polls the function, to be woken if the lock is lost.
    pub(crate) fn watch_body(&self, waker: &Waker) {
        self.0.body.register(waker);
    }

    pub(crate) fn downgrade(&self) -> WeakLease {
        WeakLease(Arc::downgrade(&self.0))
    }
}

/// A weak reference to a [`Lease`].
pub(crate) struct WeakLease(Weak<Inner>);

impl WeakLease {
    pub(crate) fn upgrade(&self) -> Option<Lease> {
        self.0.upgrade().map(Lease)
    }
}

impl fmt::Debug for Lease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lease")
            .field("keys", &self.keys().collect::<Vec<_>>())
            .field("token", &self.token())
            .field("remaining", &self.remaining())
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `is_held` may already have returned `false`, even though the lease hasn't been marked as
    /// lost.
    #[test]
    fn a_late_renewal_does_not_revive_a_lease() {
        let now = Time::now();
        let lease = Lease::none();
        lease.0.state.start(Phase::Until(now));

        assert!(!lease.extend(Time::FAR_FUTURE, now));
        assert!(!lease.is_held());
    }
}
