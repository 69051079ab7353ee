//! The description of a generated program, and of the faults that it runs under.

use std::sync::Arc;
use std::time::Duration;

use super::functions::{Attribute, Row};
use crate::Backoff;
use crate::store::LockMode;

/// The lock managers' default `ttl`.
pub(super) const TTL: Duration = Duration::from_secs(3);

/// A `max_hold` that no call reaches, and a `keep_doubt` that never ends.
pub(super) const FOREVER: Duration = Duration::from_hours(365 * 24);

/// The number of processes that run tasks. After a fault, one more process makes the final retries.
pub(super) const PROCESSES: usize = 3;

pub(super) struct Program {
    /// A function only calls those that come before it.
    pub(super) functions: Vec<Arc<Function>>,
    pub(super) tasks: Vec<Task>,
    /// Each fault, and the time at which it happens.
    pub(super) faults: Vec<(Duration, Fault)>,
    /// Whether the network loses and delays some messages.
    pub(super) is_lossy: bool,
    /// Whether concurrent requests share a round trip.
    pub(super) has_batches: bool,
    /// Whether a mark needs its own request, as on stores other than Redis and PostgreSQL.
    pub(super) has_separate_marks: bool,
    /// The pauses after which every request of the tasks is retried, once the faults have ended.
    pub(super) retries: Vec<Duration>,
}

pub(super) struct Function {
    pub(super) row: &'static Row,
    /// The row's attributes from top to bottom, with their values.
    pub(super) levels: Vec<Level>,
    /// Whether to call `LockRequest::run` with the same options, instead of the annotated function.
    pub(super) uses_builder: bool,
    pub(super) steps: Steps,
}

/// One attribute, and the values of its arguments. A field is ignored if the attribute doesn't have
/// the argument of that name.
#[derive(Clone, Copy)]
#[allow(
    clippy::struct_excessive_bools,
    reason = "each is an option of its own"
)]
pub(super) struct Level {
    pub(super) attribute: &'static Attribute,
    pub(super) key: Template,
    /// The second key in `keys`.
    pub(super) other_key: Template,
    pub(super) ttl: Duration,
    pub(super) wait: Duration,
    pub(super) retry: u32,
    pub(super) backoff: Backoff,
    pub(super) idempotent: Duration,
    pub(super) settle: Duration,
    pub(super) keep_doubt: Duration,
    pub(super) min_hold: Duration,
    pub(super) max_hold: Duration,
    pub(super) watchdog: bool,
    pub(super) reentrant: bool,
    pub(super) permits: u32,
    /// Whether `or_else` returns `Ok`, rather than passing the error on.
    pub(super) has_fallback: bool,
    /// How long `recover` takes.
    pub(super) lookup_time: Duration,
    pub(super) lookup: Lookup,
    /// The index of one of the process's lock managers.
    pub(super) manager: usize,
}

/// What `recover` does once its time has passed.
#[derive(Clone, Copy)]
pub(super) enum Lookup {
    Answers,
    Fails,
    Panics,
    /// Makes a call, and then answers.
    Calls(Invocation),
}

/// A key that may depend on a call's parameters.
#[derive(Clone, Copy)]
pub(super) struct Template {
    pub(super) prefix: char,
    pub(super) parameter: Option<Parameter>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Parameter {
    Id,
    Amount,
    /// The amount, in the place of an ID, so that a call can name the key of another call.
    Neighbour,
}

/// The arguments of a call, which it passes on to the calls that it makes.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) struct Arguments {
    pub(super) id: usize,
    pub(super) amount: usize,
}

pub(super) struct Task {
    pub(super) process: usize,
    pub(super) start: Duration,
    pub(super) arguments: Arguments,
    pub(super) steps: Steps,
}

pub(super) type Steps = Arc<[Step]>;

pub(super) enum Step {
    Sleep(Duration),
    /// Does something that `recover` can find.
    Effect,
    Call(Invocation),
    Timeout(Duration, Steps),
    Join(Steps, Steps),
    /// Runs the steps in `finish_on_drop`, and then commits the work of the calls that saved a result.
    FinishOnDrop(Steps),
    Spawn(Steps),
    /// Polls a call for a while, and then passes the unfinished future to a new task.
    Move(Duration, Invocation),
    /// Drops a call at a moment that a timeout would rarely hit.
    Interrupt(Moment, Invocation),
    /// Runs the steps in `Lease::spawn_blocking`.
    Blocking(Steps),
    Guard(Guard),
    /// Resumes the latest ticket, and works for some time.
    Resume(Duration),
    /// Extends the latest ticket.
    Extend(Duration),
    Operator(Command, Template),
    /// Shuts the lock manager down with a deadline, and optionally ends the process.
    Shutdown(Duration, bool),
}

#[derive(Clone, Copy)]
pub(super) struct Invocation {
    pub(super) function: usize,
    pub(super) ending: Ending,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Moment {
    /// After this many polls. The first one sends the request for the lock.
    AfterPolls(usize),
    /// As soon as the function has returned.
    Releasing,
}

/// What a function does after its last step.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Ending {
    Succeeds,
    Fails,
    /// Returns the error that `definite` matches.
    Declines,
    Panics,
}

pub(super) struct Guard {
    pub(super) key: Template,
    pub(super) mode: LockMode,
    pub(super) wait: Duration,
    pub(super) work: Duration,
    pub(super) end: GuardEnd,
    /// Whether to drop the future of `release` or `suspend` after its first poll.
    pub(super) is_interrupted: bool,
}

#[derive(Clone, Copy)]
pub(super) enum GuardEnd {
    Drop,
    Release,
    Suspend(Duration),
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Command {
    Revoke,
    Forget,
    ForgetDoubt,
    Resolve,
    Recover,
    /// `LockManager::recover`, with a lookup that searches for the wrong ID.
    RecoverBlindly,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    Crash {
        process: usize,
    },
    /// The process crashes after this many polls, which can be in the middle of a call's requests.
    CrashSoon {
        process: usize,
        polls: u64,
    },
    Freeze {
        process: usize,
        time: Duration,
    },
    BlockRuntime {
        process: usize,
        time: Duration,
    },
    Outage {
        time: Duration,
    },
    /// One request is delayed, after `skip` others have been sent.
    LateRequest {
        skip: usize,
        time: Duration,
    },
    /// The store renews locks, but doesn't save results.
    RejectResults {
        time: Duration,
        is_permanent: bool,
    },
}

impl Program {
    /// Returns how many lock managers each process needs.
    pub(super) fn managers(&self) -> usize {
        let levels = self.functions.iter().flat_map(|it| &it.levels);
        1 + levels.map(Level::manager).max().unwrap_or(0)
    }
}

impl Template {
    pub(super) fn fill(self, arguments: Arguments) -> String {
        let prefix = self.prefix;
        match self.parameter {
            None => prefix.to_string(),
            Some(Parameter::Id) => format!("{prefix}:{}", arguments.id),
            Some(Parameter::Amount) => format!("{prefix}/{}", arguments.amount),
            Some(Parameter::Neighbour) => format!("{prefix}:{}", arguments.amount),
        }
    }
}

/// # What the attribute asks for
impl Level {
    pub(super) fn has(&self, argument: &str) -> bool {
        self.attribute.has(argument)
    }

    /// Returns `value` if the attribute has `argument`.
    pub(super) fn given<T>(&self, argument: &str, value: T) -> Option<T> {
        self.has(argument).then_some(value)
    }

    /// Returns the keys. A result is saved under the first one.
    pub(super) fn keys(&self, arguments: Arguments) -> Vec<String> {
        let other = self.given("keys", self.other_key);
        let templates = [self.key].into_iter().chain(other);
        templates.map(|key| key.fill(arguments)).collect()
    }

    pub(super) fn mode(&self) -> LockMode {
        if self.has("permits") {
            LockMode::Permits(self.permits)
        } else if self.has("mode=read") {
            LockMode::Read
        } else {
            LockMode::Exclusive
        }
    }

    pub(super) fn manager(&self) -> usize {
        self.given("manager", self.manager).unwrap_or(0)
    }

    pub(super) fn ttl(&self) -> Duration {
        self.given("ttl", self.ttl).unwrap_or(TTL)
    }

    pub(super) fn min_hold(&self) -> Option<Duration> {
        let min_hold = self.given("min_hold", self.min_hold);
        min_hold.filter(|time| !time.is_zero())
    }

    pub(super) fn max_hold(&self) -> Option<Duration> {
        let max_hold = self.given("max_hold", self.max_hold);
        max_hold.filter(|time| *time != FOREVER)
    }

    pub(super) fn is_renewed(&self) -> bool {
        self.given("watchdog", self.watchdog).unwrap_or(true)
    }

    /// Returns how long a result is kept, if the attribute saves one.
    pub(super) fn keep(&self) -> Option<Duration> {
        self.given("idempotent", self.idempotent)
    }

    /// Returns how long a key stays in doubt, if the attribute writes a mark.
    pub(super) fn keep_mark(&self) -> Option<Duration> {
        let is_at_most_once = self.has("once") || self.has("at_most_once") || self.has("recover");
        let default = self.given("once", FOREVER).or(self.keep());
        let keep = self.given("keep_doubt", self.keep_doubt).or(default);
        keep.filter(|_| is_at_most_once)
    }

    /// Returns whether a retry has to pass the same `amount`.
    pub(super) fn compares_amount(&self) -> bool {
        self.has("fingerprint") || self.has("once") && !self.has("skip")
    }

    /// Returns whether the attribute asks for `on_drop = finish`, possibly by default.
    pub(super) fn finishes_on_drop(&self) -> bool {
        self.has("on_drop=finish") || self.has("once") && !self.has("on_drop=cancel")
    }
}
