//! Hands a lock over to the next caller in this process, without contacting the store.
//!
//! A release normally confirms that the lock was still held. A hand-over skips that request, so the
//! call may not notice that the store has lost its lock.
//!
//! A call with several keys can hand over only its hot key (see `acquire/wait_hot.rs`).

use std::time::Duration;

use super::LockGuard;
use crate::FencingToken;
use crate::call::release::Unreleased;
use crate::lease::{Parked, RenewalState};
use crate::queue::{Front, HandOver, HandOvers, PassedLock};

/// The locks that a guard has handed over.
pub(super) enum Passed {
    Nothing,
    All,
    /// The hot key was handed over. The watchdog releases the other locks if they are dropped.
    AllExcept(Unreleased),
}

impl LockGuard {
    /// Replaces the guard's place at the front of a local queue. Without one, the lock isn't handed
    /// over.
    pub(in crate::call) fn at_front(mut self, front: Option<(Front, HandOvers)>) -> LockGuard {
        self.front = front;
        self
    }

    pub(in crate::call) fn front(&self) -> Option<&(Front, HandOvers)> {
        self.front.as_ref()
    }

    /// Gives up the guard, so that a lease for more keys can take over its lock. See
    /// [`Watchdog::detach`](crate::lease::Watchdog::detach).
    pub(in crate::call) fn detach(mut self) -> (Option<RenewalState>, Option<(Front, HandOvers)>) {
        self.is_released = true;
        (
            self.call.engine.watchdog.detach(&self.lease),
            self.front.take(),
        )
    }

    /// Hands the lock over to the next local caller, if one is waiting and is eligible for it.
    ///
    /// `progress` is the lease's renewal state, and `remaining` is how much time the lease still
    /// had when it ended.
    pub(super) fn pass_on(
        &mut self,
        progress: Option<RenewalState>,
        remaining: Duration,
    ) -> Passed {
        let settings = self.lease.settings();
        let (Some((front, hand_overs)), Some(progress)) = (&self.front, progress) else {
            return Passed::Nothing;
        };

        // Don't hand over after an idempotent call, because the next caller has to check the store
        // for a saved result. Don't hand over after `hold` either. The PostgreSQL transaction may
        // still be open and locking the lock's row, and a hand-over would bypass that protection.
        let can_pass = settings.idempotent.is_none() && !self.lease.is_held_in_transaction();
        let is_fresh = remaining > settings.ttl / 2 && can_pass && !self.call.engine.is_closing();
        let Some(hand_overs) = hand_overs.next() else {
            return Passed::Nothing;
        };
        if !is_fresh || front.queue.waiting() == 0 {
            return Passed::Nothing;
        }

        let Some((parked, others)) = self.park_for_next(front.queue.key()) else {
            return Passed::Nothing;
        };

        let fencing_token = self.lease.any_fencing_token().and_then(FencingToken::next);
        let passed = PassedLock {
            parked,
            progress,
            mode: settings.mode,
            ttl: settings.ttl,
            fencing_token,
            hand_overs,
        };

        // Give up the lock first. Leaving the queue runs the next caller's waker, and if that
        // panics, this guard must not release a token that is no longer its own.
        self.is_released = true;
        if let Some((front, _)) = self.front.take() {
            front.leave(HandOver::Lock(passed));
        }

        self.lease.reporter().passed_on();
        others.map_or(Passed::All, Passed::AllExcept)
    }

    /// Parks the lock of `key` for the next caller, and any other locks for their release.
    ///
    /// The next caller may need those other locks too, so their release is registered before it wakes.
    fn park_for_next(&self, key: &str) -> Option<(Parked, Option<Unreleased>)> {
        let (engine, all) = (&self.call.engine, self.lease.acquisition());
        if all.request.keys.len() == 1 {
            return Some((engine.watchdog.park(all)?, None));
        }

        let hot = all.subset(&|it| it.as_str() == key)?;
        let others = all.subset(&|it| it.as_str() != key)?;
        let parked = engine.watchdog.park(&hot)?;
        let Some(others) = Unreleased::park(engine, others) else {
            // The caller releases all the locks instead, so the watchdog must not.
            parked.take();
            return None;
        };
        Some((parked, Some(others)))
    }
}
