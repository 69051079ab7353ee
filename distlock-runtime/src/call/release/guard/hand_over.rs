//! Hands a lock over to the next caller in this process, without contacting the store.
//!
//! A release normally confirms that the lock was still held. A hand-over skips that request, so the
//! call may not notice that the store has lost its lock.

use std::time::Duration;

use super::LockGuard;
use crate::FencingToken;
use crate::lease::RenewalState;
use crate::queue::{HandOver, PassedLock};

impl LockGuard {
    /// Hands the lock over to the next local caller, if one is waiting and is eligible for it.
    /// Returns whether the lock was handed over.
    ///
    /// `progress` is the lease's renewal state, and `remaining` is how much time the lease still
    /// had when it ended.
    pub(super) fn pass_on(&mut self, progress: Option<RenewalState>, remaining: Duration) -> bool {
        let settings = self.lease.settings();
        let (Some((front, hand_overs)), Some(progress)) = (&self.front, progress) else {
            return false;
        };

        // Don't hand over after an idempotent call, because the next caller has to check the store
        // for a saved result. Don't hand over after `hold` either. The PostgreSQL transaction may
        // still be open and locking the lock's row, and a hand-over would bypass that protection.
        let can_pass = settings.idempotent.is_none() && !self.lease.is_held_in_transaction();
        let is_fresh = remaining > settings.ttl / 2 && can_pass && !self.call.engine.is_closing();
        let Some(hand_overs) = hand_overs.next() else {
            return false;
        };
        if !is_fresh || front.queue.waiting() == 0 {
            return false;
        }

        let Some(parked) = self.call.engine.watchdog.park(self.lease.acquisition()) else {
            return false;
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
        true
    }
}
