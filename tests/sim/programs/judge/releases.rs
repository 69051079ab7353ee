//! Checks that locks are held for as long as any work needs them, and no longer.

use std::time::Duration;

use super::users::{GRACE, Kind, Need, UserRecord};
use super::{Judge, at_most};
use crate::LostReason;
use crate::sim::programs::Call;
use crate::sim::search::manual::{Excuse, Promise};
use crate::sim::{APPLICATION, age};

impl Judge {
    /// Records that a step of `caller`'s function is running, and checks that no enclosing call has
    /// released its lock.
    pub(in crate::sim::programs) fn works_for(&mut self, caller: Option<Call>) {
        let calls = self.employers(caller);
        self.continue_attempts(&calls);

        // A moved call can share a lock with a caller that no longer waits for it, and so can the calls
        // in its `recover`.
        let is_moved = |call| self.call(call).moved.is_some();
        if caller.is_some_and(|call| self.lineage(call).any(is_moved)) {
            return;
        }
        let leases = calls.iter().flat_map(|call| &self.call(*call).leases);
        let mut kept = leases.filter(|it| !it.was_lost);
        if let Some(released) = kept.find(|it| !it.is_held() && !it.is_lost()) {
            debug_assert_eq!(released.end(), Some(LostReason::Released));
            let key = released.lease.key().to_owned();
            let how = format_args!("`{key}` was released while work for its call continues");
            self.broke(Promise::LocksCoverDetachedWork, how);
        }
    }

    /// Checks that the lease of a call that has returned doesn't last much longer than its `min_hold`,
    /// unless other work may still need the lock.
    pub(super) fn check_shortening(&mut self, call: Call) {
        let record = self.call(call);
        let ([level], [seen]) = (&record.function.levels[..], &record.leases[..]) else {
            return;
        };

        let has_nested_calls = self.calls.iter().any(|it| it.scope.caller == Some(call));
        let mut live = self.users.live.values();
        let has_work = live.any(|it| matches!(it.kind, Kind::Apart(Some(it)) if it == call));
        let mut keys = record.keys[0].iter();
        let is_lent = keys.any(|key| self.is_enclosed(record.user, key, 0));
        if level.min_hold().is_none() || has_nested_calls || has_work || is_lent {
            return;
        }

        let remaining = seen.process.enter(APPLICATION, || seen.lease.remaining());
        if remaining > level.min_hold + Duration::from_secs(1) {
            let how = format_args!("{call:?} has returned, but its lease has {remaining:?} left");
            self.broke(Promise::ExpiresAfterMinHold, how);
        }
    }

    /// Checks that no lock is held without a reason. Returns whether the history has come to rest,
    /// so that all work has ended and all locks are free.
    pub(in crate::sim::programs) fn inspect_locks(&mut self) -> bool {
        self.remove_crashed_activities();
        self.inspect_holds();
        self.inspect_pauses();

        let is_locked = |key: &&String| !self.server.step(|store| store.holders(key)).is_empty();
        let locked: Vec<_> = self.users.keys.iter().filter(is_locked).cloned().collect();
        for key in &locked {
            self.check_need(key);
        }

        locked.is_empty() && self.users.live.is_empty() || self.verdict.violation.is_some()
    }

    /// Checks that someone needs `key`, which is locked.
    fn check_need(&mut self, key: &str) {
        let is_needed = |(user, need): (&UserRecord, &Need)| {
            user.end().max(need.kept_until.unwrap_or_default()) + GRACE >= age()
        };
        if self.users_of_key(key).any(is_needed) {
            return;
        }

        let is_abandoned = |(user, _)| self.abandoned_until(user) >= Some(age());
        let is_left = |(user, need)| self.is_left_revoked(user, need);
        let excuses = [
            (Excuse::Abandoned, self.users_of_key(key).any(is_abandoned)),
            (
                Excuse::RevokedInMinHold,
                self.users_of_key(key).any(is_left),
            ),
        ];
        let how = format_args!("`{key}` is still locked, although nothing needs it");
        self.broke_unless(Promise::Released, &excuses, how);
    }

    /// Returns whether a shutdown has left a revoked lock to expire. Releasing it would cut its
    /// `min_hold` short, and the store rejects the renewal that would shorten its lease.
    pub(super) fn is_left_revoked(&self, user: &UserRecord, need: &Need) -> bool {
        let level = (user.call).map(|it| &self.call(it).function.levels[need.level]);
        level.is_some_and(|it| it.min_hold().is_some() && age() <= user.end() + at_most(it.ttl()))
            && user.started.is_some()
            && self.is_closing(user.process)
            && self.was_revoked(&need.key, user.began)
    }

    pub(in crate::sim::programs) fn timed_out(&mut self) {
        let how = format_args!("a call never returns, or a lock is renewed forever");
        self.broke(Promise::Released, how);
    }
}
