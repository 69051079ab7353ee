//! Checks `wait` and `max_hold`.

use std::time::Duration;

use super::users::{Kind, Need, User, UserRecord};
use super::{Judge, at_least, at_most};
use crate::sim::age;
use crate::sim::programs::Call;
use crate::sim::programs::program::Level;
use crate::sim::search::manual::{Excuse, Promise};

/// By how much each attribute may exceed its `wait`, for the requests before and after the wait.
const WAIT_MARGIN: Duration = Duration::from_millis(600);

/// How long it may take to stop a function.
const STOP_MARGIN: Duration = Duration::from_millis(50);

/// # `wait`
impl Judge {
    /// Checks that `user`, which has given up on `key`, has waited for as long as it should.
    pub(super) fn check_patience(&mut self, user: User, key: &str) {
        let record = self.user(user);
        let needs = record.needs.iter().filter(|it| it.key == key);
        let wait = needs.map(|it| it.patience.min).min().unwrap_or_default();

        if age() < record.began + at_least(wait) {
            let how = format_args!("the wait for `{key}` ends before {wait:?} have passed");
            self.broke(Promise::WaitsLongEnough, how);
        }
    }

    /// Checks that `user`, whose wait has just ended, hasn't waited for too long.
    pub(super) fn check_length_of_wait(&mut self, user: User) {
        let record = self.user(user);
        let limit = longest_wait(record);
        let (process, since) = (record.process, record.waits_since);
        if age() > since + limit {
            let (excuse, _) = self.fault(process, since, Excuse::SlowRequest);
            let is_delayed = age() <= since + limit + self.delay(process, since);
            let lenders = self.recovering_callers(user);
            let is_lent = |need: &Need| {
                let mut lenders = lenders.iter().map(|it| self.user(*it));
                need.mode.is_shared() && lenders.any(|it| it.needs(&need.key, need.manager))
            };

            let excuses = [
                (excuse, is_delayed),
                (Excuse::TakesTurns, record.needs.iter().any(is_lent)),
            ];
            let how = format_args!("a wait that began at {since:?} has exceeded {limit:?}");
            self.broke_unless(Promise::WaitIsLimited, &excuses, how);
        }
    }
}

/// Returns how long `user` may wait for all of its attributes together.
fn longest_wait(user: &UserRecord) -> Duration {
    let levels = user.needs.chunk_by(|one, other| one.level == other.level);
    (levels.map(|it| at_most(it[0].patience.max) + WAIT_MARGIN)).sum()
}

/// # `max_hold`
impl Judge {
    /// Checks each function and each `recover` that has run for longer than one of its `max_hold`s.
    pub(super) fn inspect_holds(&mut self) {
        let mut overdue = Vec::new();
        for activity in self.users.live.values() {
            let (Kind::Function(call) | Kind::Lookup(call)) = activity.kind else {
                continue;
            };

            let limits = self.call(call).function.levels.iter().map(Level::max_hold);
            for (index, limit) in limits.enumerate() {
                let end = limit.map(|it| activity.began + at_most(it) + STOP_MARGIN);
                overdue.extend(end.filter(|end| age() > *end).map(|end| (call, index, end)));
            }
        }

        for (call, index, end) in overdue {
            self.check_overdue(call, index, end);
        }
    }

    /// Checks a call that is still running, although the attribute at `index` expired at `end`.
    fn check_overdue(&mut self, call: Call, index: usize, end: Duration) {
        let record = self.call(call);
        let (level, key) = (
            &record.function.levels[index],
            record.keys[index][0].clone(),
        );
        let is_nested = record.keys[index]
            .iter()
            .all(|key| self.is_enclosed(record.user, key, index));

        let mut leases = record.lookup_leases.iter().flatten();
        let lease = record
            .leases
            .get(index)
            .or_else(|| leases.rfind(|it| it.lease.key() == key));
        let is_lost = lease.is_some_and(|it| !it.is_held());
        let finishes = level.has("on_lost=finish") || record.function.row.is_blocking();
        // A lookup's leases don't say which attribute they belong to.
        let is_ambiguous =
            record.leases.is_empty() && record.keys[index + 1..].iter().any(|it| it[0] == key);

        let excuses = [
            (
                Excuse::NotCancellable,
                finishes && (is_lost || is_ambiguous),
            ),
            (Excuse::NestedHold, is_nested),
            (Excuse::Paused, self.was_paused(record.process(), end)),
        ];
        let how = format_args!("{call:?} is still running after the `max_hold` of `{key}`");
        self.broke_unless(Promise::HoldIsLimited, &excuses, how);
    }

    /// Returns whether a caller of `user`, or one of its attributes above `level`, also locks `key`.
    pub(super) fn is_enclosed(&self, user: User, key: &str, level: usize) -> bool {
        let record = self.user(user);
        let Some(own) = record
            .needs
            .iter()
            .find(|it| it.key == key && it.level == level)
        else {
            return false;
        };

        let mut above = record.needs.iter().filter(|it| it.level < level);
        let mut callers = self.callers(record).map(|it| self.user(self.call(it).user));
        above.any(|it| it.key == key && it.manager == own.manager)
            || callers.any(|it| it.needs(key, own.manager))
    }
}
