//! Checks what a `finish_on_drop` future keeps running after its caller has dropped it.

use std::time::Duration;

use super::{Judge, at_least};
use crate::sim::age;
use crate::sim::programs::Call;
use crate::sim::search::manual::Promise;

/// A `finish_on_drop` future, whose handler has a transaction open until it commits.
#[derive(Default)]
pub(super) struct Finisher {
    /// When the future returned or was dropped by its caller.
    pub(super) ended: Option<Duration>,
    /// A call that saves its result, although the handler hasn't committed its work yet.
    uncommitted: Option<Call>,
}

impl Judge {
    /// Returns the number of a new `finish_on_drop` future.
    pub(in crate::sim::programs) fn finisher_began(&mut self) -> usize {
        self.finishers.push(Finisher::default());
        self.finishers.len() - 1
    }

    /// Returns whether a `finish_on_drop` future has to keep the function of `call` running.
    pub(super) fn is_protected(&self, call: Call) -> bool {
        let record = self.call(call);
        let Some(finisher) = record.scope.finisher else {
            return false;
        };
        if self.saves_result(call) {
            return true;
        }

        let started = self.user(record.user).started.unwrap_or_default();
        let since = self.finishers[finisher].ended.map(|it| it.max(started));
        record.function.levels.iter().all(|level| {
            let limit = at_least(level.max_hold().unwrap_or(level.ttl()));
            let has_time = since.is_none_or(|since| age() < since + limit);
            has_time && !level.has("mode=read") && !level.has("on_drop=cancel")
        })
    }

    /// Records that the function of `call` has succeeded, so that its handler has to commit.
    pub(super) fn expect_commit(&mut self, call: Call) {
        if let Some(handler) = self.call(call).handler()
            && self.saves_result(call)
        {
            self.finishers[handler].uncommitted = Some(call);
        }
    }

    pub(in crate::sim::programs) fn has_work_to_commit(&self, handler: usize) -> bool {
        self.finishers[handler].uncommitted.is_some()
    }

    pub(in crate::sim::programs) fn committed(&mut self, handler: usize) {
        self.note(format_args!("a handler commits"));
        self.finishers[handler].uncommitted = None;
    }

    /// Checks that a handler's end doesn't roll back work for which a result is saved.
    pub(super) fn transaction_ended(&mut self, handler: usize) {
        if let Some(call) = self.finishers[handler].uncommitted {
            let how = format_args!("{call:?} has a result, but its handler is cancelled");
            self.broke(Promise::SavedWorkIsCommitted, how);
        }
    }

    fn saves_result(&self, call: Call) -> bool {
        let mut levels = self.call(call).function.levels.iter();
        levels.any(|level| level.keep().is_some())
    }
}
