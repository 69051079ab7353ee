//! Records who needs which locks, and for how long.
//!
//! A *user* is a call, a guard or an operator's command. It needs its locks from its beginning until
//! its last *activity* has ended. The activities of a nested call also count for the calls around it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use super::patience::Patience;
use super::{Judge, at_most};
use crate::sim::programs::program::{Function, Level, TTL};
use crate::sim::programs::{Call, Scope};
use crate::sim::{Process, age, here};
use crate::store::LockMode;

/// How long a release may take if no fault affects it.
pub(super) const GRACE: Duration = Duration::from_millis(450);

/// How long a call that has lost its lock may try to save its result before it returns. A detached
/// call keeps its callers' locks during that time.
const LATE_SAVE: Duration = Duration::from_secs(9);

#[derive(Default)]
pub(super) struct Users {
    pub(super) all: Vec<UserRecord>,
    pub(super) keys: BTreeSet<String>,
    /// The activities that haven't ended, by the numbers of their beginnings.
    pub(super) live: BTreeMap<usize, Activity>,
    /// The number of beginnings and ends so far, which orders those that happen at the same time.
    events: usize,
}

/// The number of a user.
#[derive(Clone, Copy, PartialEq)]
pub(in crate::sim::programs) struct User(usize);

pub(super) struct UserRecord {
    pub(super) process: usize,
    /// The user's own number, if it is a call.
    pub(super) call: Option<Call>,
    pub(super) caller: Option<Call>,
    /// Whether the caller's `recover` has made this user.
    pub(super) is_in_lookup: bool,
    pub(super) needs: Vec<Need>,
    pub(super) began: Duration,
    /// When the user began to wait, or when its latest lookup ended.
    pub(super) waits_since: Duration,
    /// When the function started or the guard was returned.
    pub(super) started: Option<Duration>,
    /// The longest time for which one of the locks lasts if nobody renews or releases it.
    pub(super) ttl: Duration,
    /// Whether some of the user's work may have continued without its caller.
    pub(super) is_detached: bool,
    activities: usize,
    ended: Duration,
    first_event: usize,
    last_event: usize,
}

/// One key of a user.
pub(super) struct Need {
    pub(super) key: String,
    pub(super) mode: LockMode,
    pub(super) manager: usize,
    /// The position of the attribute.
    pub(super) level: usize,
    pub(super) patience: Patience,
    /// The end of a `min_hold`, a suspension or a late save, each of which outlasts the user.
    pub(super) kept_until: Option<Duration>,
}

pub(super) struct Activity {
    pub(super) kind: Kind,
    pub(super) began: Duration,
    process: Arc<Process>,
}

/// The kind of an activity, which determines the locks that it needs.
#[derive(Clone, Copy)]
pub(in crate::sim::programs) enum Kind {
    Task,
    /// Steps of a call or a task that distlock may keep running after their caller has ended.
    Apart(Option<Call>),
    /// The wait for the `finish_on_drop` future with this number.
    Finisher(usize),
    /// The open transaction of the handler in that future.
    Transaction(usize),
    Caller(Call),
    Function(Call),
    Lookup(Call),
    /// A guard, a ticket or an operator's command.
    Manual(User),
}

impl UserRecord {
    /// Returns when the last activity ended, or the current time if one is left.
    pub(super) fn end(&self) -> Duration {
        if self.activities > 0 {
            age()
        } else {
            self.ended
        }
    }

    /// Returns whether all of this user's work was over when `other` began.
    pub(super) fn precedes(&self, other: &UserRecord) -> bool {
        self.activities == 0 && self.last_event < other.first_event
    }

    pub(super) fn needs(&self, key: &str, manager: usize) -> bool {
        (self.needs.iter()).any(|it| it.key == key && it.manager == manager)
    }
}

/// # Users
impl Judge {
    pub(super) fn user(&self, user: User) -> &UserRecord {
        &self.users.all[user.0]
    }

    pub(super) fn call_began(&mut self, call: Call, scope: &Scope, function: &Function) -> User {
        let mut needs = Vec::new();
        for (index, level) in function.levels.iter().enumerate() {
            needs.extend(level.keys(scope.arguments).into_iter().map(|key| Need {
                key,
                mode: level.mode(),
                manager: level.manager(),
                level: index,
                patience: Patience::of(level, function.uses_builder),
                kept_until: None,
            }));
        }

        let ttl = function.levels.iter().map(Level::ttl).max().unwrap();
        self.add_user(scope, Some(call), needs, ttl)
    }

    pub(in crate::sim::programs) fn manual_use_began(
        &mut self,
        scope: &Scope,
        key: &str,
        mode: LockMode,
        wait: Duration,
    ) -> User {
        let need = Need {
            key: key.to_owned(),
            mode,
            manager: 0,
            level: 0,
            patience: Patience::exactly(wait),
            kept_until: None,
        };
        self.add_user(scope, None, vec![need], TTL)
    }

    fn add_user(
        &mut self,
        scope: &Scope,
        call: Option<Call>,
        needs: Vec<Need>,
        ttl: Duration,
    ) -> User {
        let users = &mut self.users;
        users.keys.extend(needs.iter().map(|it| it.key.clone()));
        users.events += 1;

        users.all.push(UserRecord {
            process: scope.node.process.name,
            call,
            caller: scope.caller,
            is_in_lookup: scope.is_lookup,
            needs,
            began: age(),
            waits_since: age(),
            started: None,
            ttl,
            is_detached: false,
            activities: 0,
            ended: age(),
            first_event: users.events,
            last_event: users.events,
        });
        User(users.all.len() - 1)
    }

    /// Returns the calls that enclose `user`, from the inside out.
    pub(super) fn callers(&self, user: &UserRecord) -> impl Iterator<Item = Call> {
        user.caller.into_iter().flat_map(|it| self.lineage(it))
    }

    /// Records that `user` holds its locks, and starts its function or its guard's work.
    pub(super) fn acquired(&mut self, user: User) {
        self.check_length_of_wait(user);

        let record = &mut self.users.all[user.0];
        record.started = Some(age());
        let Some(call) = record.call else { return };

        let levels = &self.calls[call.0].function.levels;
        for need in &mut record.needs {
            let end = levels[need.level].min_hold().map(|it| age() + at_most(it));
            need.kept_until = need.kept_until.max(end);
        }

        // The permit that a `recover` has lent to this call can have other keys too.
        if let Some(min_hold) = levels.iter().filter_map(Level::min_hold).max() {
            for lender in self.recovering_callers(user) {
                self.keep_locks(lender, min_hold);
            }
        }
    }

    /// Returns the calls whose `recover` encloses `user`.
    pub(super) fn recovering_callers(&self, user: User) -> Vec<User> {
        let record = self.user(user);
        let callers = self.callers(record).map(|it| self.user(self.call(it).user));
        let nested = std::iter::once(record).chain(callers);
        let recovering = nested.filter_map(|it| it.caller.filter(|_| it.is_in_lookup));
        recovering.map(|it| self.call(it).user).collect()
    }

    /// Records that the locks of `user` may be kept for `time`, even if it ends sooner.
    pub(super) fn keep_locks(&mut self, user: User, time: Duration) {
        for need in &mut self.users.all[user.0].needs {
            need.kept_until = need.kept_until.max(Some(age() + at_most(time)));
        }
    }

    /// Records that a fault can leave the lock of `user` behind for `time`. Returns the current time.
    pub(in crate::sim::programs) fn may_be_abandoned_for(
        &mut self,
        user: User,
        time: Duration,
    ) -> Duration {
        let record = &mut self.users.all[user.0];
        record.ttl = record.ttl.max(time);
        age()
    }

    pub(super) fn end_suspension(&mut self, key: &str) {
        let manual = self.users.all.iter_mut().filter(|it| it.call.is_none());
        for need in manual
            .flat_map(|it| &mut it.needs)
            .filter(|it| it.key == key)
        {
            need.kept_until = need.kept_until.min(Some(age()));
        }
    }

    /// Records that work for `call`, and so for the calls around it, may outlive its caller.
    pub(super) fn detach(&mut self, call: Call) {
        for user in self.users_of(Kind::Caller(call)) {
            self.users.all[user.0].is_detached = true;
        }
    }
}

/// # Activities
impl Judge {
    pub(in crate::sim::programs) fn activity_began(&mut self, kind: Kind) -> usize {
        if !self.is_over {
            for user in self.users_of(kind) {
                self.users.all[user.0].activities += 1;
            }
        }

        let activity = Activity {
            kind,
            began: age(),
            process: here(),
        };
        self.users.events += 1;
        self.users.live.insert(self.users.events, activity);
        self.users.events
    }

    pub(in crate::sim::programs) fn activity_ended(&mut self, number: usize) {
        let Some(kind) = self.remove_activity(number) else {
            return;
        };

        match kind {
            Kind::Finisher(number) => self.finishers[number].ended = Some(age()),
            Kind::Transaction(number) => self.transaction_ended(number),
            Kind::Caller(call) => self.caller_ended(call),
            Kind::Function(call) => {
                self.function_dropped(call);
                self.expect_late_save(call);
            }
            Kind::Lookup(call) => {
                let user = self.call(call).user;
                self.users.all[user.0].waits_since = age();
                self.expect_late_save(call);
            }
            Kind::Apart(Some(call)) => {
                let left = self.lineage(call).find(|it| self.call(*it).is_abandoned);
                if let Some(left) = left {
                    self.detach(left);
                }
            }
            Kind::Task | Kind::Apart(None) | Kind::Manual(_) => {}
        }
    }

    /// Ends the activities of the processes that have crashed.
    pub(super) fn remove_crashed_activities(&mut self) {
        let crashed = self
            .users
            .live
            .iter()
            .filter(|it| it.1.process.is_stopped());
        for number in crashed.map(|it| *it.0).collect::<Vec<_>>() {
            self.remove_activity(number);
        }
    }

    /// Returns the calls whose `recover` is running.
    pub(super) fn running_lookups(&self) -> impl Iterator<Item = Call> {
        let live = self
            .users
            .live
            .values()
            .filter(|it| !it.process.is_stopped());
        live.filter_map(|it| match it.kind {
            Kind::Lookup(call) => Some(call),
            _ => None,
        })
    }

    fn remove_activity(&mut self, number: usize) -> Option<Kind> {
        let kind = self
            .users
            .live
            .remove(&number)
            .filter(|_| !self.is_over)?
            .kind;

        self.users.events += 1;
        for user in self.users_of(kind) {
            let record = &mut self.users.all[user.0];
            record.activities -= 1;
            record.ended = age();
            record.last_event = self.users.events;
        }
        Some(kind)
    }

    fn caller_ended(&mut self, call: Call) {
        self.calls[call.0].is_abandoned = true;
        let record = self.call(call);
        if record.has_returned {
            return;
        }

        let has_begun = !record.leases.is_empty() || record.lookup_leases.is_some();
        let finishes = record.function.levels.iter().any(Level::finishes_on_drop);
        // A result is saved under the locks of the calls around it.
        let is_saving = record.scope.caller.is_some() && self.has_result_to_save(call);
        if has_begun && finishes || is_saving {
            self.detach(call);
        }

        self.note(format_args!("{call:?} is dropped"));
        self.expect_late_save(call);
    }

    /// Allows for a dropped call that is still trying to save its result without its lock.
    fn expect_late_save(&mut self, call: Call) {
        if self.call(call).is_abandoned
            && self.has_result_to_save(call)
            && self.has_lost_a_lock(call)
        {
            for user in self.users_of(Kind::Caller(call)) {
                self.keep_locks(user, LATE_SAVE);
            }
        }
    }

    fn users_of(&self, kind: Kind) -> Vec<User> {
        match kind {
            Kind::Task | Kind::Apart(None) | Kind::Finisher(_) | Kind::Transaction(_) => Vec::new(),
            Kind::Manual(user) => vec![user],
            Kind::Apart(Some(call))
            | Kind::Caller(call)
            | Kind::Function(call)
            | Kind::Lookup(call) => self.lineage(call).map(|it| self.call(it).user).collect(),
        }
    }
}
