//! Checks that locks are held for as long as any work needs them, and no longer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::{Judge, SeenLease};
use crate::LostReason;
use crate::sim::programs::Call;
use crate::sim::search::manual::{Excuse, Promise};
use crate::sim::{APPLICATION, Process, age, here};

/// How long a release may take on a healthy network, and on one that loses messages.
const GRACE: [Duration; 2] = [Duration::from_millis(450), Duration::from_secs(15)];

/// How long a call that has lost its lock may try to save its result before it returns. A detached
/// call keeps its callers' locks during that time.
const LATE_SAVE: Duration = Duration::from_secs(9);

#[derive(Default)]
pub(super) struct Locks {
    /// The activities that haven't ended, by their numbers.
    live: BTreeMap<usize, (Arc<Process>, Kind)>,
    activities: usize,
    /// The latest time at which each key was known to be needed.
    needed: BTreeMap<String, Duration>,
}

/// The kind of an activity, which determines the locks that it needs.
#[derive(Clone)]
pub(in crate::sim::programs) enum Kind {
    /// Work for a call, or a task outside of any call.
    Work(Option<Call>),
    Caller(Call),
    Function(Call),
    /// A guard or an operator's command.
    Key(String),
}

impl Judge {
    pub(in crate::sim::programs) fn activity_began(&mut self, kind: Kind) -> usize {
        self.locks.activities += 1;
        self.locks
            .live
            .insert(self.locks.activities, (here(), kind));
        self.locks.activities
    }

    pub(in crate::sim::programs) fn activity_ended(&mut self, number: usize) {
        let Some((_, kind)) = self.locks.live.remove(&number).filter(|_| !self.is_over) else {
            return;
        };

        self.note_need(&kind);
        match kind {
            Kind::Caller(call) => self.calls[call.0].is_abandoned = true,
            Kind::Function(call) => self.function_dropped(call),
            Kind::Work(_) | Kind::Key(_) => {}
        }
    }

    /// Records that a step of `caller`'s function is running, and checks that no enclosing call has
    /// released its lock.
    pub(in crate::sim::programs) fn works_for(&mut self, caller: Option<Call>) {
        let calls = self.employers(caller);
        self.continue_attempts(&calls);

        // A moved call can share a lock with a caller that no longer waits for it.
        if calls.iter().any(|call| self.call(*call).moved.is_some()) {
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

    /// Records that `key` may stay locked for `time`, and returns the current time.
    pub(in crate::sim::programs) fn may_stay_locked(
        &mut self,
        key: &str,
        time: Duration,
    ) -> Duration {
        let needed = self.locks.needed.entry(key.to_owned()).or_default();
        *needed = (*needed).max(age() + time.mul_f64(1.01));
        age()
    }

    /// Checks that the lease of a call that has returned doesn't last much longer than its `min_hold`,
    /// unless other work may still need the lock.
    pub(super) fn check_shortening(&mut self, call: Call) {
        let record = self.call(call);
        let ([level], [seen]) = (&record.function.levels[..], &record.leases[..]) else {
            return;
        };

        let has_nested_calls = self.calls.iter().any(|it| it.scope.caller == Some(call));
        let is_for_call = |kind: &Kind| matches!(kind, Kind::Work(Some(it)) if *it == call);
        let has_work = self.locks.live.values().any(|(_, kind)| is_for_call(kind));
        if !level.has("min_hold") || has_nested_calls || has_work {
            return;
        }

        let remaining = seen.process.enter(APPLICATION, || seen.lease.remaining());
        if remaining > level.min_hold + Duration::from_secs(1) {
            let how = format_args!("{call:?} has returned, but its lease has {remaining:?} left");
            self.broke(Promise::ExpiresAfterMinHold, how);
        }
    }

    /// Returns whether the calling task is the only activity, and no lock is held.
    pub(super) fn is_alone(&self) -> bool {
        let is_locked = |key: &String| !self.server.step(|store| store.holders(key)).is_empty();
        self.locks.live.len() == 1 && !self.locks.needed.keys().any(is_locked)
    }

    fn note_need(&mut self, kind: &Kind) {
        let call = match kind {
            Kind::Work(None) => return,
            Kind::Key(key) => {
                self.may_stay_locked(key, Duration::ZERO);
                return;
            }
            Kind::Work(Some(call)) | Kind::Caller(call) | Kind::Function(call) => *call,
        };

        let mut needs = Vec::new();
        let is_lost = self.call(call).leases.iter().any(SeenLease::is_lost);
        let saving = if is_lost { LATE_SAVE } else { Duration::ZERO };
        for record in self.lineage(call).map(|call| self.call(call)) {
            for (keys, level) in record.keys.iter().zip(&record.function.levels) {
                let min_hold = level.given("min_hold", level.min_hold).unwrap_or_default();
                needs.extend(keys.iter().map(|key| (key.clone(), min_hold.max(saving))));
            }
        }
        for (key, time) in needs {
            self.may_stay_locked(&key, time);
        }
    }

    /// Checks that no lock is held without a reason. Returns whether the history has come to rest,
    /// so that all work has ended and all locks are free.
    pub(in crate::sim::programs) fn inspect_locks(&mut self) -> bool {
        self.locks
            .live
            .retain(|_, (process, _)| !process.is_stopped());
        let live: Vec<_> = self.locks.live.values().map(|it| it.1.clone()).collect();
        for kind in &live {
            self.note_need(kind);
        }

        let is_locked = |key: &String| !self.server.step(|store| store.holders(key)).is_empty();
        let locked = self.locks.needed.iter().filter(|(key, _)| is_locked(key));
        let Some((key, needed)) = locked.min_by_key(|(_, needed)| **needed) else {
            return live.is_empty();
        };

        if age() > *needed + GRACE[usize::from(self.is_lossy)] {
            let key = key.clone();
            let is_abandoned = !self.faults.is_empty() || !self.closing.is_empty();
            self.broke_unless(
                Promise::Released,
                &[(Excuse::Abandoned, is_abandoned)],
                format_args!("`{key}` is still locked, although nothing needs it"),
            );
        }
        self.verdict.violation.is_some()
    }

    pub(in crate::sim::programs) fn timed_out(&mut self) {
        let how = format_args!("a call never returns, or a lock is renewed forever");
        self.broke(Promise::Released, how);
    }
}
