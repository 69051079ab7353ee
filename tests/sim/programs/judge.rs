//! Judges a history by the manual, while it happens.
//!
//! The judge sees only what an application can see: starts, effects, return values and errors, the
//! leases that `lease = ..` would provide, and what `status` reports. It checks the step before any
//! harm, such as a start without a valid lease, because that fails much more often than the harm.
//!
//! This file keeps the record of calls, `users` that of everything that needs a lock, and `faults`
//! that of the faults. Each of the other submodules checks one group of promises.

mod users;
mod faults;
mod calls;
mod errors;
mod busy;
mod patience;
mod time_limits;
mod exclusion;
mod attempts;
mod releases;
mod hang_ups;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

pub(super) use self::users::Kind;
use self::users::User;
use super::program::{Arguments, Ending, Function, Level};
use super::{Call, Scope};
use crate::request::key_only;
use crate::sim::link::{Server, now};
use crate::sim::search::Verdict;
use crate::sim::search::manual::{Excuse, Promise};
use crate::sim::{APPLICATION, Process, age, here};
use crate::store::Store;
use crate::{Lease, LockError, LockStatus, LostReason};

pub(super) struct Judge {
    server: Arc<Server>,
    verdict: Verdict,
    /// Whether the history is over. The remaining tasks are then dropped in no particular order.
    is_over: bool,
    calls: Vec<CallRecord>,
    finishers: Vec<hang_ups::Finisher>,
    users: users::Users,
    processes: faults::Processes,
    holders: exclusion::Holders,
    attempts: attempts::Attempts,
}

pub(super) struct CallRecord {
    pub(super) function: Arc<Function>,
    /// The surroundings of the step that made the call.
    pub(super) scope: Scope,
    /// The keys of each attribute.
    pub(super) keys: Vec<Vec<String>>,
    /// When the function returned or panicked.
    pub(super) finished: Option<Duration>,
    user: User,
    ending: Ending,
    /// The lease of each attribute, once the function has started.
    leases: Vec<SeenLease>,
    /// The leases of the task during the latest run of `recover`, if there was one.
    lookup_leases: Option<Vec<SeenLease>>,
    /// When the latest run of `recover` began, which is just after the call has read the mark.
    lookup_began: Option<Duration>,
    /// Whether the caller has stopped waiting for the call.
    is_abandoned: bool,
    /// Whether the caller has received a value, an error or a panic.
    has_returned: bool,
    /// Whether an attribute has run its `or_else`.
    has_fallen_back: bool,
    /// When the application moved the call out of its calling function, if it did.
    moved: Option<Duration>,
}

impl CallRecord {
    /// Returns the surroundings of the steps inside `call`, which must be this call.
    pub(super) fn inner_scope(&self, call: Call) -> Scope {
        let may_leave = self.function.levels.iter().any(Level::finishes_on_drop);
        Scope {
            handler: self.handler().filter(|_| !may_leave),
            caller: Some(call),
            is_lookup: false,
            finisher: None,
            is_blocking: self.function.row.is_blocking(),
            ..self.scope.clone()
        }
    }

    /// Returns the handler that polls the function when it starts. A blocking function has its own
    /// thread.
    fn handler(&self) -> Option<usize> {
        (self.scope.handler).filter(|_| !self.function.row.is_blocking())
    }

    fn process(&self) -> usize {
        self.scope.node.process.name
    }
}

/// A lease, together with the process whose clock measures it.
#[derive(Clone)]
struct SeenLease {
    lease: Lease,
    process: Arc<Process>,
    /// Whether the lease was no longer valid when its function ended.
    was_lost: bool,
}

impl SeenLease {
    fn new(lease: &Lease) -> SeenLease {
        SeenLease {
            lease: lease.clone(),
            process: here(),
            was_lost: false,
        }
    }

    /// Unlike `ensure_held`, this changes nothing, so it can't help the call to notice a loss.
    fn is_held(&self) -> bool {
        self.process.enter(APPLICATION, || self.lease.is_held())
    }

    /// Returns why the lease is no longer valid.
    fn end(&self) -> Option<LostReason> {
        if self.is_held() {
            return None;
        }
        match self.process.enter(APPLICATION, || self.lease.ensure_held()) {
            Err(LockError::Lost { reason, .. }) => Some(reason),
            _ => None,
        }
    }

    fn held_for(&self) -> Duration {
        self.process.enter(APPLICATION, || self.lease.hold_age())
    }

    fn is_lost(&self) -> bool {
        self.was_lost || self.end().is_some_and(|end| end != LostReason::Released)
    }
}

impl Judge {
    pub(super) fn new(server: Arc<Server>) -> Judge {
        Judge {
            server,
            verdict: Verdict::default(),
            is_over: false,
            calls: Vec::new(),
            finishers: Vec::new(),
            users: users::Users::default(),
            processes: faults::Processes::default(),
            holders: exclusion::Holders::default(),
            attempts: attempts::Attempts::default(),
        }
    }

    /// Ends the history. `misused_token` is a violation that the simulated store has seen.
    pub(super) fn conclude(
        &mut self,
        misused_token: Option<String>,
        has_panicked: bool,
    ) -> Verdict {
        if let Some(misuse) = misused_token {
            self.broke(Promise::OwnLocksOnly, format_args!("{misuse}"));
        }
        if has_panicked {
            let promise = Promise::NoFailureWithoutCause;
            self.broke(promise, format_args!("distlock has panicked"));
        }

        self.is_over = true;
        self.verdict.calls = self.calls.len();
        std::mem::take(&mut self.verdict)
    }

    pub(super) fn clear(&mut self) {
        self.calls.clear();
    }

    pub(super) fn call(&self, call: Call) -> &CallRecord {
        &self.calls[call.0]
    }

    /// Returns the function and the arguments of each distinct call that a task has made.
    pub(super) fn requests(&self) -> Vec<(usize, Arguments)> {
        let mut requests = Vec::new();
        for call in self.calls.iter().filter(|it| it.scope.caller.is_none()) {
            let mut functions = call.scope.program.functions.iter();
            let function = functions.position(|it| Arc::ptr_eq(it, &call.function));
            let request = (function.unwrap(), call.scope.arguments);
            if !requests.contains(&request) {
                requests.push(request);
            }
        }
        requests
    }

    pub(super) fn note(&mut self, event: fmt::Arguments<'_>) {
        if self.verdict.violation.is_none() && !self.is_over {
            let (time, process) = (age().as_secs_f64(), here().name);
            let line = format!("{time:9.3} s, process {process}: {event}");
            self.verdict.log.push(line);
        }
    }

    fn broke(&mut self, promise: Promise, how: fmt::Arguments<'_>) {
        self.note(how);
        self.verdict
            .violation
            .get_or_insert((promise, how.to_string()));
    }

    /// Records a violation, unless one of `excuses` applies.
    fn broke_unless(
        &mut self,
        promise: Promise,
        excuses: &[(Excuse, bool)],
        how: fmt::Arguments<'_>,
    ) {
        match excuses.iter().find(|(_, applies)| *applies) {
            Some((excuse, _)) => *self.verdict.excuses.entry(*excuse).or_default() += 1,
            None => self.broke(promise, how),
        }
    }

    /// Returns `call` and the calls that enclose it, from the inside out.
    fn lineage(&self, call: Call) -> impl Iterator<Item = Call> {
        std::iter::successors(Some(call), |call| self.call(*call).scope.caller)
    }

    /// Like [`lineage`](Self::lineage), but stops at a call that has left its caller's task or was
    /// made by a `recover`. These are the calls whose functions are doing the work of `call`.
    fn employers(&self, call: Option<Call>) -> Vec<Call> {
        let next = |call: &Call| {
            let record = self.call(*call);
            let is_employed = record.moved.is_none() && !record.scope.is_lookup;
            record.scope.caller.filter(|_| is_employed)
        };
        std::iter::successors(call, next).collect()
    }

    fn status(&self, key: &str) -> LockStatus {
        let lock = key_only(key, Duration::ZERO);
        self.server.step(|store| now(store.status(lock))).unwrap()
    }
}

/// Returns the shortest real time that can appear to be `time` on a process's clock.
fn at_least(time: Duration) -> Duration {
    time.mul_f64(0.99).saturating_sub(Duration::from_millis(3))
}

/// Returns the longest real time that can appear to be `time` on a process's clock.
fn at_most(time: Duration) -> Duration {
    time.mul_f64(1.01) + Duration::from_millis(3)
}
