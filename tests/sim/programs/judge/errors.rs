//! Checks that each error of a call or a guard has a cause.

use std::time::Duration;

use super::users::{User, UserRecord};
use super::{Judge, at_least};
use crate::sim::age;
use crate::sim::programs::Call;
use crate::sim::programs::program::Level;
use crate::sim::search::manual::{Excuse, Promise};
use crate::{LockError, LostReason};

impl Judge {
    pub(in crate::sim::programs) fn guard_refused(&mut self, user: User, error: &LockError) {
        self.note(format_args!("a guard is refused: {error}"));
        self.check_length_of_wait(user);
        self.check_cause(user, error);
    }

    pub(super) fn check_error(&mut self, call: Call, error: &LockError) {
        let (user, has_started) = (self.call(call).user, !self.call(call).leases.is_empty());
        let warns = error.to_string().contains("may have been done");
        if error.is_lost() && warns != has_started {
            let how = format_args!("{call:?} is misinformed about its work");
            self.broke(Promise::LossIsDescribed, how);
        }

        // A call that has lost its lock may have spent its time in saving a result.
        if !has_started && !error.is_lost() {
            self.check_length_of_wait(user);
        }
        self.check_cause(user, error);
        self.check_doubt_error(call, error);
    }

    fn check_cause(&mut self, user: User, error: &LockError) {
        let record = self.user(user);
        let excuses = match error {
            LockError::Busy { key, .. } => {
                self.check_patience(user, key);
                return self.check_busy(user, key);
            }
            LockError::InDoubt { .. } | LockError::DifferentRequest { .. } => return,
            LockError::ShuttingDown if self.is_closing(record.process) => return,
            LockError::WouldDeadlock { .. }
            | LockError::UpgradeNotSupported { .. }
            | LockError::InvalidOption {
                option: "idempotent",
                ..
            } if self.reenters(user) => return,
            LockError::InvalidOption {
                option: "min_hold", ..
            } if self.reenters(user) => {
                return self.check_permit_in_lookup(user);
            }
            LockError::Store {
                operation, source, ..
            } => {
                let fault = self.fault(record.process, record.began, Excuse::StoreIsDown);
                let key = operation.strip_prefix("acquire lock `");
                if let Some(key) = key.filter(|_| source.is_transient()) {
                    self.check_patience(user, key.trim_end_matches('`'));
                }
                vec![fault]
            }
            LockError::UnreadableResult { key, .. } => {
                vec![(Excuse::Unreadable, self.had_rejected_result(key))]
            }
            LockError::Lost { reason, .. } => self.excuses_for_loss(record, *reason),
            _ => Vec::new(),
        };

        let how = format_args!("nothing explains this error");
        self.broke_unless(Promise::NoFailureWithoutCause, &excuses, how);
    }

    /// Returns whether `user` asks for a lock that its task may already hold.
    fn reenters(&self, user: User) -> bool {
        let mut needs = self.user(user).needs.iter();
        needs.any(|it| self.is_enclosed(user, &it.key, it.level))
    }

    /// Checks a call that was rejected for reentering a rate limit. That is wrong if the only lock
    /// that it has in common with its callers is the last permit of the `recover` that made it.
    fn check_permit_in_lookup(&mut self, user: User) {
        let record = self.user(user);
        let (Some(caller), true, [need]) = (record.caller, record.is_in_lookup, &record.needs[..])
        else {
            return;
        };

        let caller = self.call(caller);
        let last = caller.keys.len() - 1;
        let is_limit =
            caller.function.levels[last].has("permits") && caller.keys[last].contains(&need.key);
        let is_same_manager = caller.function.levels[last].manager() == need.manager;
        if is_limit && is_same_manager && !self.is_enclosed(caller.user, &need.key, last) {
            let how = format_args!("a call from `recover` is rejected by its caller's limit");
            self.broke(Promise::LookupSharesPermit, how);
        }
    }

    /// Lists the reasons why `user` can have lost its own lock, or one that it shares with a caller.
    fn excuses_for_loss(&self, user: &UserRecord, reason: LostReason) -> Vec<(Excuse, bool)> {
        let calls = || {
            user.call
                .into_iter()
                .chain(self.callers(user))
                .map(|it| self.call(it))
        };
        let began = calls()
            .last()
            .map_or(user.began, |it| self.user(it.user).began);

        // A call doesn't run its function again if its lookups have used up half of a limit.
        let has_lookups = calls().any(|it| it.lookup_leases.is_some());
        let has_reached = |limit: &dyn Fn(&Level) -> Option<Duration>| {
            calls().any(|call| {
                let mut limits = call.function.levels.iter().filter_map(limit);
                limits.any(|limit| age() >= self.user(call.user).began + at_least(limit))
            })
        };
        let is_overdue = has_reached(&|it| Some(it.max_hold()? / if has_lookups { 2 } else { 1 }));
        // Without renewals, the rest of the lease must also be long enough for `min_hold`.
        let is_expired = has_reached(&|it| (!it.is_renewed()).then(|| it.ttl().mul_f64(0.48)));

        let mut keys = calls().flat_map(|it| it.keys.iter().flatten());
        let is_dropped = calls().any(|it| it.is_abandoned && it.leases.is_empty());
        vec![
            (Excuse::HeldTooLong, is_overdue),
            (Excuse::NotRenewed, is_expired),
            (Excuse::ShutDown, self.is_closing(user.process)),
            (
                Excuse::RevokedHolder,
                keys.any(|key| self.was_revoked(key, began)),
            ),
            (Excuse::Moved, calls().any(|it| it.moved.is_some())),
            (
                Excuse::Dropped,
                is_dropped && reason == LostReason::Released,
            ),
            self.fault(user.process, began, Excuse::Unreachable),
        ]
    }
}
