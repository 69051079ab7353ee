//! Judges the history of a job by the manual.
//!
//! The judge sees only what a user can see: the starts and ends of the job's function, and the job's
//! status. All times are measured from the start of the history.

mod causes;
mod starts;
mod skips;
mod commands;
mod shutdowns;
mod status;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use self::commands::Commands;
use super::manual::{Excuse, Promise};
use super::scenario::Action;
use super::timeline::{Ongoing, Span, Timeline};
use crate::sim::jobs::{SECOND, since_beginning};
use crate::sim::search::Verdict;
use crate::sim::{APPLICATION, Process, age};
use crate::{JobRun, JobRunStatus, JobStatus, Lease, LockError, LostReason};

#[derive(Default)]
pub(super) struct Judge {
    verdict: Verdict<Promise, Excuse>,
    is_over: bool,
    is_lossy: bool,
    pub(super) timeline: Timeline,
    pub(super) commands: Commands,
    runs: Vec<Run>,

    /// The actions that are planned or in progress, and the number of those that are in progress.
    unfinished_actions: usize,
    current_actions: usize,
    last_action_end: Duration,

    status: Option<JobStatus>,
    /// Each schedule that the status has shown, and when.
    schedules: Vec<(Span, String)>,
    /// Set while the job has no status.
    removal: Option<Ongoing>,
    /// Every entry that the job's history has ever had.
    entries: Vec<JobRunStatus>,
    /// The due times that had a saved success at a moment when none of their runs was in progress.
    succeeded: BTreeSet<Duration>,
    /// The due times for which the job was reported as failed.
    failed: BTreeSet<Duration>,
}

/// What identifies a run. A repeat has the same ID.
#[derive(Clone, Copy, PartialEq)]
struct RunId {
    due: Duration,
    attempt: u32,
    is_triggered: bool,
}

/// One call of the job's function.
struct Run {
    id: RunId,
    process: Arc<Process>,
    lease: Lease,
    start: Duration,
    last_step: Duration,
    /// Whether the function succeeded, once it has finished its work or panicked.
    is_ok: Option<bool>,
    was_told_to_stop: bool,
    is_dropped: bool,
}

/// # The job's function
impl Judge {
    pub(super) fn new(is_lossy: bool) -> Judge {
        Judge {
            is_lossy,
            ..Judge::default()
        }
    }

    /// Returns the number of the run.
    pub(super) fn started(&mut self, run: &JobRun, due: Duration, process: Arc<Process>) -> usize {
        let (number, attempt, name) = (self.runs.len(), run.attempt, process.name);
        let kind = if run.is_triggered {
            "triggered"
        } else {
            "scheduled"
        };
        self.note(format_args!(
            "start {}: {kind} for {due:?}, attempt {attempt}, on process {name}",
            number + 1
        ));
        self.verdict.calls += 1;
        self.verdict.starts.push(kind);

        let id = RunId {
            due,
            attempt,
            is_triggered: run.is_triggered,
        };
        self.check_start(id, name);

        self.runs.push(Run {
            id,
            process,
            lease: run.lease.clone(),
            start: age(),
            last_step: age(),
            is_ok: None,
            was_told_to_stop: false,
            is_dropped: false,
        });
        number
    }

    pub(super) fn stepped(&mut self, number: usize) {
        self.runs[number].last_step = age();
        if number + 1 < self.runs.len() {
            self.broke(Promise::RunsDoNotOverlap, "an earlier run has continued");
        }
    }

    pub(super) fn returned(&mut self, number: usize, is_ok: bool) {
        let how = if is_ok { "succeeds" } else { "fails" };
        self.note(format_args!("start {} {how}", number + 1));
        self.runs[number].is_ok = Some(is_ok);
    }

    /// Returns `false` if the run is dropped only because the history is over.
    pub(super) fn dropped(&mut self, number: usize) -> bool {
        if self.is_over {
            return false;
        }

        if self.runs[number].is_ok.is_none() && !self.runs[number].was_told_to_stop {
            self.note(format_args!("start {} is cancelled", number + 1));
        }
        self.runs[number].is_dropped = true;
        true
    }

    /// Returns the number of the run that is making progress under a valid lease, if there is one.
    pub(super) fn active_run(&self) -> Option<usize> {
        let run = self.runs.last()?;
        let is_active = !run.is_dropped
            && age() <= run.last_step + SECOND
            && run.process.enter(APPLICATION, || run.lease.is_held());
        is_active.then(|| self.runs.len() - 1)
    }

    fn scheduled(&self) -> impl DoubleEndedIterator<Item = &Run> {
        self.runs.iter().filter(|run| !run.id.is_triggered)
    }
}

/// # Faults and commands
impl Judge {
    pub(super) fn planned(&mut self) {
        self.unfinished_actions += 1;
    }

    pub(super) fn began(&mut self, action: Action) {
        self.note(format_args!("{action:?}"));
        self.current_actions += 1;
    }

    pub(super) fn ended(&mut self, action: Action) {
        self.note(format_args!("the end of {action:?}"));
        self.unfinished_actions -= 1;
        self.current_actions -= 1;
        self.last_action_end = age();
    }

    pub(super) fn has_unfinished_actions(&self) -> bool {
        self.unfinished_actions > 0
    }
}

/// # The verdict
impl Judge {
    /// Ends the history. `last_due` is a due time long after the last action.
    pub(super) fn conclude(&mut self, last_due: Duration) -> Verdict<Promise, Excuse> {
        self.check_recovery(last_due);
        self.check_due_times(last_due);
        self.check_triggers();

        self.is_over = true;
        self.runs.clear();
        std::mem::take(&mut self.verdict)
    }

    fn note(&mut self, event: fmt::Arguments<'_>) {
        if self.verdict.violation.is_none() {
            let time = age().as_secs_f64();
            self.verdict.log.push(format!("{time:9.3}  {event}"));
        }
    }

    /// Counts `cause` as an excuse. Without a cause, `promise` is broken.
    fn require(&mut self, cause: Option<Excuse>, promise: Promise, how: &str) {
        match cause {
            Some(excuse) => self.excuse(excuse),
            None => self.broke(promise, how),
        }
    }

    fn excuse(&mut self, excuse: Excuse) {
        self.note(format_args!("excused: {excuse:?}"));
        *self.verdict.excuses.entry(excuse).or_default() += 1;
    }

    fn broke(&mut self, promise: Promise, how: &str) {
        self.note(format_args!("BROKEN: {how}"));
        self.verdict.violation.get_or_insert((promise, how.into()));
    }
}

impl RunId {
    fn of(entry: &JobRunStatus) -> RunId {
        RunId {
            due: due_of(entry),
            attempt: entry.attempt,
            is_triggered: entry.is_triggered,
        }
    }

    fn triggered(due: Duration) -> RunId {
        RunId {
            due,
            attempt: 1,
            is_triggered: true,
        }
    }

    /// Returns the ID of the previous attempt. For the first attempt, no run has that ID.
    fn previous(self) -> RunId {
        RunId {
            attempt: self.attempt - 1,
            ..self
        }
    }
}

impl Run {
    /// Returns when the function was running. It takes a step every second.
    fn span(&self) -> Span {
        self.start..=self.last_step + SECOND
    }

    /// Returns whether `entry` can describe this run.
    fn is(&self, entry: &JobRunStatus) -> bool {
        let owner = format!("process {}", self.process.name);
        RunId::of(entry) == self.id && entry.owner == Some(owner)
    }

    /// Returns whether the run has returned an error, has panicked or was stopped by `max_hold`.
    fn has_failed(&self) -> bool {
        if let Some(is_ok) = self.is_ok {
            return !is_ok;
        }

        let held = self.process.enter(APPLICATION, || self.lease.ensure_held());
        matches!(
            held,
            Err(LockError::Lost {
                reason: LostReason::HeldTooLong,
                ..
            })
        )
    }
}

fn due_of(entry: &JobRunStatus) -> Duration {
    since_beginning(entry.due)
}
