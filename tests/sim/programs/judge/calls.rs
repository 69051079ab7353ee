//! Follows each call from its beginning to its return, and checks what its caller receives.

use std::sync::Arc;
use std::time::Duration;

use super::{CallRecord, Judge, SeenLease};
use crate::sim::age;
use crate::sim::programs::program::{Ending, Function, Level};
use crate::sim::programs::{Call, Error, Returned, Scope, Value};
use crate::sim::search::manual::{Excuse, Promise};
use crate::{Lease, LockError};

/// How long a call may take to return after its function, for each attribute. This allows for
/// several requests that time out.
const MAX_RETURN_DELAY: Duration = Duration::from_secs(15);

impl Judge {
    pub(in crate::sim::programs) fn called(
        &mut self,
        scope: &Scope,
        function: &Arc<Function>,
        ending: Ending,
    ) -> Call {
        let call = Call(self.calls.len());
        let keys = function.levels.iter().map(|it| it.keys(scope.arguments));
        let keys: Vec<_> = keys.collect();
        let (name, caller) = (function.row.name, scope.caller);
        match caller {
            Some(caller) => self.note(format_args!("{caller:?} makes {call:?} to {name} {keys:?}")),
            None => self.note(format_args!("a task makes {call:?} to {name} {keys:?}")),
        }

        let user = self.call_began(call, scope, function);
        self.calls.push(CallRecord {
            function: function.clone(),
            scope: scope.clone(),
            keys,
            finished: None,
            user,
            ending,
            leases: Vec::new(),
            lookup_leases: None,
            lookup_began: None,
            is_abandoned: false,
            has_returned: false,
            has_fallen_back: false,
            moved: None,
        });
        call
    }

    pub(in crate::sim::programs) fn moved(&mut self, call: Call) {
        self.note(format_args!("{call:?} moves to a new task"));
        self.calls[call.0].moved = Some(age());
        self.detach(call);
    }

    /// Checks the start of a function, and returns what its body needs. `leases` are those of the
    /// task, of which the last ones belong to this call.
    pub(in crate::sim::programs) fn started(
        &mut self,
        call: Call,
        leases: &[Lease],
    ) -> (Scope, Ending) {
        self.note(format_args!("{call:?} starts its function"));
        let record = &mut self.calls[call.0];
        let own = &leases[leases.len() - record.keys.len()..];
        record.leases = own.iter().map(SeenLease::new).collect();
        self.verdict.starts.push(record.function.row.name);

        let scope = record.inner_scope(call);
        let (ending, is_too_late) = (record.ending, scope.began_in_shutdown);

        if let Some(lost) = own.iter().find(|lease| !lease.is_held()) {
            let how = format_args!("{call:?} starts without `{}`", lost.key());
            self.broke(Promise::StartsWithLease, how);
        }
        if self.call(call).is_abandoned {
            let how = format_args!("{call:?} starts although it has been dropped");
            self.broke(Promise::DroppedCallDoesNotStart, how);
        }
        if is_too_late {
            let how = format_args!("{call:?} starts although its task began during a shutdown");
            self.broke(Promise::ShutdownRejectsCalls, how);
        }

        self.acquired(self.call(call).user);
        self.check_exclusion_of_call(call);
        self.begin_attempts(call);
        (scope, ending)
    }

    pub(in crate::sim::programs) fn polled(&mut self, call: Call) {
        let record = self.call(call);
        let is_blocking = record.function.row.is_blocking();
        let lost = levels(record).filter(|(_, lease)| !lease.is_held());
        let lost: Vec<_> = lost.map(|(level, _)| level.has("on_lost=finish")).collect();

        for finishes in lost {
            self.broke_unless(
                Promise::CancelledOnLoss,
                &[(Excuse::NotCancellable, finishes || is_blocking)],
                format_args!("{call:?} continues without its lock"),
            );
        }
        self.works_for(Some(call));
    }

    pub(in crate::sim::programs) fn finished(&mut self, call: Call) {
        let ending = self.call(call).ending;
        self.note(format_args!("the function of {call:?} ends: {ending:?}"));
        self.calls[call.0].finished = Some(age());
        if ending == Ending::Succeeds {
            self.record_rival(call);
            self.expect_commit(call);
        }
    }

    /// Checks that a function which has been dropped had a reason to stop.
    pub(super) fn function_dropped(&mut self, call: Call) {
        for lease in &mut self.calls[call.0].leases {
            lease.was_lost = !lease.is_held();
        }

        let record = self.call(call);
        if record.finished.is_some() {
            return;
        }

        let finishes = record.function.levels.iter().any(Level::finishes_on_drop);
        let is_dropped = record.is_abandoned && !finishes;
        let is_lost = levels(record).any(|(level, it)| it.was_lost && !level.has("on_lost=finish"));
        self.note(format_args!("the function of {call:?} is cancelled"));

        let promise = match is_dropped {
            true if self.is_protected(call) => Promise::FinishesInDroppedFuture,
            true => return,
            false => Promise::FinishesOnDrop,
        };
        let how = format_args!("nothing should have cancelled {call:?}");
        self.broke_unless(promise, &[(Excuse::LockIsLost, is_lost)], how);
    }

    pub(in crate::sim::programs) fn panicked(&mut self, call: Call, is_intended: bool) {
        self.calls[call.0].has_returned = true;
        if !is_intended && !self.is_over {
            let how = format_args!("{call:?} panics inside distlock");
            self.broke(Promise::NoFailureWithoutCause, how);
        }
    }

    pub(in crate::sim::programs) fn fell_back(&mut self, call: Call, error: &LockError) {
        self.note(format_args!("{call:?} runs `or_else`: {error}"));
        self.check_error(call, error);
        self.calls[call.0].has_fallen_back = true;
    }

    pub(in crate::sim::programs) fn returned(
        &mut self,
        call: Call,
        returned: &Returned,
        is_replay: bool,
    ) {
        self.calls[call.0].has_returned = true;
        match returned {
            Err(Error::Lock(error)) => {
                self.note(format_args!("{call:?} fails: {error}"));
                // Otherwise, the error was checked on its way through `or_else`.
                if error.is_lost() || !self.call(call).has_fallen_back {
                    self.check_error(call, error);
                }
            }
            _ => self.note(format_args!("{call:?} returns {returned:?}")),
        }

        if self.call(call).finished.is_some() {
            self.check_own_result(call, returned);
            self.check_shortening(call);
        }
        self.check_origin(call, returned.as_ref().ok().copied(), is_replay);
    }

    /// Checks that a call returns what its function did, and does so promptly.
    fn check_own_result(&mut self, call: Call, returned: &Returned) {
        let record = self.call(call);
        let is_own = match returned {
            Ok(value) => *value == Value::Function(call.0),
            Err(error) => !matches!(error, Error::Lock(_)),
        };
        let is_lost = record.leases.iter().any(SeenLease::is_lost);

        let finished = record.finished.unwrap_or_default();
        let is_late =
            age() > finished + MAX_RETURN_DELAY * u32::try_from(record.keys.len()).unwrap();
        let was_paused = self.was_paused(record.process(), finished);
        // The function that a moved call has left can release their lock at any moment.
        let is_moved = self.lineage(call).any(|it| self.call(it).moved.is_some());

        if !is_own {
            // `max_hold`, or a lease that isn't renewed, can also run out during the release.
            let is_overdue = levels(record).any(|(level, it)| {
                level.max_hold().is_some_and(|limit| it.held_for() >= limit)
                    || !level.is_renewed() && it.held_for() >= level.ttl().mul_f64(0.98)
            });
            let excuses = [
                (Excuse::LockIsLost, is_lost || is_overdue),
                (Excuse::Moved, is_moved),
                self.fault(record.process(), finished, Excuse::Unreachable),
            ];
            let how = format_args!("{call:?} doesn't return its function's result");
            self.broke_unless(Promise::ResultIsReturned, &excuses, how);
        }
        if is_late {
            let how = format_args!("{call:?} returns long after its function");
            let excuses = [(Excuse::Paused, was_paused)];
            self.broke_unless(Promise::ResultIsReturned, &excuses, how);
        }
    }

    /// Checks where a returned value comes from.
    fn check_origin(&mut self, call: Call, value: Option<Value>, is_replay: bool) {
        let maker = match value {
            Some(Value::Function(maker) | Value::Recover(maker) | Value::Fallback(maker)) => {
                Some(Call(maker))
            }
            Some(Value::Operator) => None,
            None => Some(call),
        };

        let record = self.call(call);
        let saves = record.function.levels.iter().any(|it| it.keep().is_some());
        let is_from_other = maker != Some(call);
        let is_other_request = maker.is_some_and(|it| !is_same_request(record, self.call(it)));
        // If a record is unreadable, `track_replay` treats the value of `recover` as a replay.
        let may_stand_in = value == Some(Value::Recover(call.0))
            && record
                .keys
                .iter()
                .any(|it| self.had_rejected_result(&it[0]));

        if is_from_other && matches!(value, Some(Value::Fallback(_))) {
            let how = format_args!("{call:?} replays another call's fallback");
            self.broke(Promise::OnlyResultsAreSaved, how);
        }
        if is_from_other && is_other_request {
            let how = format_args!("{call:?} replays the result of a different request");
            self.broke(Promise::ReplayMatchesRequest, how);
        }
        if saves && is_replay != is_from_other {
            let how = format_args!("`track_replay` returns {is_replay} for {call:?}");
            let excuses = [(Excuse::Unreadable, may_stand_in)];
            self.broke_unless(Promise::ReplayIsReported, &excuses, how);
        }
    }
}

fn levels(record: &CallRecord) -> impl Iterator<Item = (&Level, &SeenLease)> {
    record.function.levels.iter().zip(&record.leases)
}

/// Returns whether `call` may replay a value of `maker`.
///
/// With several idempotent attributes, a value can pass from one key to another, so the two calls
/// only need to have the same function.
fn is_same_request(call: &CallRecord, maker: &CallRecord) -> bool {
    if call.function.row.name != maker.function.row.name {
        return false;
    }

    let levels = call.function.levels.iter().enumerate();
    let saving: Vec<_> = levels.filter(|(_, level)| level.keep().is_some()).collect();
    let [(index, level)] = saving[..] else {
        return true;
    };
    let is_same_amount = call.scope.arguments.amount == maker.scope.arguments.amount;
    call.keys[index] == maker.keys[index] && (is_same_amount || !level.compares_amount())
}
