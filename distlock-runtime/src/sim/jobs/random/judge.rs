//! Judges the history of a job by the manual.
//!
//! The judge sees only what a user can see: the starts and ends of the job's function, and the job's
//! status. All times are measured from the start of the history.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::scenario::{Action, Settings};
use crate::JobOutcome::{Failed, Skipped, Succeeded};
use crate::sim::jobs::{MINUTE, SECOND, since_beginning};
use crate::sim::search::Verdict;
use crate::sim::search::manual::{Excuse, Promise};
use crate::sim::{APPLICATION, Process, age};
use crate::{JobProblem, JobRun, JobRunStatus, JobStatus, Lease, LockError, LostReason};

/// How long a replica may need to get back to its job after a fault. A lease has to expire, and the
/// replica has to notice that the store is back.
const RECOVERY: Duration = Duration::from_secs(75);

/// How long a retry may be late before the job needs attention.
const GRACE: Duration = Duration::from_mins(5);

#[derive(Default)]
pub(super) struct Judge {
    verdict: Verdict,
    is_over: bool,
    /// All settings that have been deployed, starting with the original ones.
    settings: Vec<Settings>,
    runs: Vec<Run>,

    /// The actions that are planned or in progress, and the number of those that are in progress.
    unfinished_actions: usize,
    current_actions: usize,
    last_action_end: Duration,
    was_paused_or_revoked: bool,
    was_removed: bool,

    status: Option<JobStatus>,
    /// When the job first had a status.
    registered: Option<Duration>,
    /// Every entry that the job's history has ever had.
    entries: Vec<JobRunStatus>,
    /// The due times that had a saved success at a moment when none of their runs was in progress.
    succeeded: BTreeSet<Duration>,
    /// The due times for which the job was reported as failed.
    failed: BTreeSet<Duration>,
}

/// One call of the job's function.
struct Run {
    due: Duration,
    attempt: u32,
    is_triggered: bool,
    process: Arc<Process>,
    lease: Lease,
    start: Duration,
    last_step: Duration,
    /// Whether the function succeeded, once it has returned or panicked.
    is_ok: Option<bool>,
    is_dropped: bool,
}

/// # The job's function
impl Judge {
    pub(super) fn new(settings: Settings) -> Judge {
        Judge {
            settings: vec![settings],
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

        if !run.is_triggered && self.succeeded.contains(&due) {
            self.broke(Promise::SuccessIsFinal, "that due time has a success");
        }
        if !run.is_triggered && self.scheduled().any(|earlier| earlier.due > due) {
            self.broke(Promise::RunsAreInOrder, "a later due time has started");
        }

        self.runs.push(Run {
            due,
            attempt,
            is_triggered: run.is_triggered,
            process,
            lease: run.lease.clone(),
            start: age(),
            last_step: age(),
            is_ok: None,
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

        if self.runs[number].is_ok.is_none() {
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
        self.runs.iter().filter(|run| !run.is_triggered)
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
        match action {
            Action::Deploy(new, _) if !self.settings.contains(&new) => self.settings.push(new),
            Action::Pause(_) | Action::PauseFor(_) | Action::Revoke => {
                self.was_paused_or_revoked = true;
            }
            Action::RemoveJob | Action::Remove(_) => self.was_removed = true,
            _ => {}
        }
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

/// # The job's status
impl Judge {
    /// Checks a status. `active` is the [active run](Self::active_run) before the status was read.
    pub(super) fn saw(&mut self, status: Option<JobStatus>, active: Option<usize>) {
        let Some(status) = status else {
            return;
        };
        self.registered.get_or_insert(age());
        if self.status.as_ref().and_then(|it| it.problem) != status.problem {
            self.note(format_args!("the problem is {:?}", status.problem));
        }

        for entry in status.history.iter().rev() {
            if !self.entries.contains(entry) {
                self.check_entry(entry);
            }
        }

        let running = status.running.as_ref().filter(|run| !run.is_triggered);
        let successes = status.history.iter().filter(|it| it.outcome == Succeeded);
        let successes = successes.filter(|it| running.is_none_or(|run| run.due != it.due));
        self.succeeded.extend(successes.map(due_of));

        let active = active.filter(|_| active == self.active_run() && !self.was_removed);
        let is_shown = |run: &Run| status.running.as_ref().is_some_and(|it| run.is(it));
        if active.is_some_and(|number| !is_shown(&self.runs[number])) {
            self.broke(Promise::StatusIsTrue, "the run in progress isn't shown");
        }

        self.check_problem(&status);
        self.check_retry();
        self.status = Some(status);
    }

    /// Checks that a new entry in the history has the outcome of a real run.
    fn check_entry(&mut self, entry: &JobRunStatus) {
        self.note(format_args!(
            "history: {:?}, attempt {}, {:?} ({}) {}",
            due_of(entry),
            entry.attempt,
            entry.outcome,
            entry.count,
            entry
                .owner
                .as_ref()
                .or(entry.reason.as_ref())
                .unwrap_or(&String::new()),
        ));
        self.entries.push(entry.clone());

        let mut runs = self.runs.iter().filter(|run| run.is(entry));
        let is_true = match entry.outcome {
            Succeeded => runs.any(|run| run.is_ok == Some(true)),
            Failed => runs.any(Run::has_failed),
            _ => true,
        };
        if !is_true {
            self.broke(Promise::StatusIsTrue, "no run had that outcome");
        }
    }

    /// Checks that a job is failed only without a success, and that a failure doesn't stay silent.
    fn check_problem(&mut self, status: &JobStatus) {
        if let (Some(JobProblem::Failed), Some(due)) = (status.problem, status.last_due) {
            let due = since_beginning(due);
            self.failed.insert(due);
            let is_later = |entry: &JobRunStatus| !entry.is_triggered && due_of(entry) > due;
            let is_redo = |entry: &JobRunStatus| entry.is_triggered && due_of(entry) == due;
            let is_old_redo = self.entries.iter().any(is_later) && self.entries.iter().any(is_redo);

            if self.succeeded.contains(&due) && is_old_redo {
                *self.verdict.excuses.entry(Excuse::OldRedo).or_default() += 1;
            } else if self.succeeded.contains(&due) {
                self.broke(Promise::StatusIsTrue, "the failed due time has a success");
            }
        }

        let Some(failure) = self.open_failure() else {
            return;
        };
        let is_saved = |entry: &JobRunStatus| entry.outcome == Failed && failure.is(entry);
        let is_idle =
            status.running.is_none() && status.pause.is_none() && self.current_actions == 0;
        let quiet_since = self.runs.last().map(|run| run.last_step);
        let quiet_since = quiet_since.unwrap_or_default().max(self.last_action_end);

        let is_due = age() > quiet_since + max_delay(failure.attempt) + GRACE + MINUTE;
        let needs_attention = is_due && is_idle && status.history.iter().any(is_saved);
        if needs_attention && status.problem.is_none() && !self.was_removed {
            self.broke(Promise::FailureIsAProblem, "the job has no problem");
        }
    }

    /// Checks that a failed attempt is retried on time if nothing stands in the way.
    fn check_retry(&mut self) {
        let (Some(failure), [settings]) = (self.open_failure(), &self.settings[..]) else {
            return;
        };
        let is_prevented = self.was_paused_or_revoked || self.was_removed;
        if is_prevented || self.current_actions > 0 || failure.attempt >= settings.attempts {
            return;
        }

        let window = settings.start_within.unwrap_or(settings.period);
        let delay = max_delay(failure.attempt).min(window / (2 * settings.attempts));
        let last_run_end = self.runs.last().map(|run| run.last_step);
        let free = last_run_end.unwrap_or_default().max(self.last_action_end);

        let deadline = free.max(failure.last_step + delay) + RECOVERY;
        if age() > deadline && deadline < failure.due + window {
            self.broke(Promise::RetryIsOnTime, "the next attempt hasn't started");
        }
    }

    /// Returns the latest scheduled run if it has failed, and nothing has made up for that.
    fn open_failure(&self) -> Option<&Run> {
        let failure = self.scheduled().next_back().filter(|it| it.has_failed())?;
        let makes_up = |run: &Run| {
            run.is_ok == Some(true) && (run.due == failure.due || run.start > failure.start)
        };
        (!self.runs.iter().any(makes_up)).then_some(failure)
    }
}

/// # The end of the history
impl Judge {
    /// Ends the history. `last_due` is a due time long after the last action.
    pub(super) fn conclude(&mut self, last_due: Duration) -> Verdict {
        let problem = self.status.as_ref().and_then(|status| status.problem);
        if !self.succeeded.contains(&last_due) {
            self.broke(Promise::JobKeepsRunning, "the last due time has no success");
        } else if problem.is_some() {
            self.broke(Promise::StatusIsTrue, "the job still has a problem");
        }

        let mut due_times = self.due_times(last_due).into_iter();
        if let Some(due) = due_times.find(|due| !self.is_reported(*due)) {
            self.broke(Promise::DueTimeIsReported, &format!("{due:?} has no end"));
        }

        self.is_over = true;
        self.runs.clear();
        std::mem::take(&mut self.verdict)
    }

    /// Returns the due times that the job has to account for. If the schedule has changed, only the
    /// job itself knows which times were due, so these are the ones for which it has started.
    fn due_times(&self, last_due: Duration) -> Vec<Duration> {
        let period = self.settings[0].period;
        if self.was_removed {
            return Vec::new();
        }
        if self.settings.iter().any(|it| it.period != period) {
            return self.scheduled().map(|run| run.due).collect();
        }

        let all = (1..).map(|number| period * number);
        let all = all.take_while(|due| *due <= last_due);
        all.filter(|due| Some(*due) > self.registered).collect()
    }

    fn is_reported(&self, due: Duration) -> bool {
        let attempts = self.settings.iter().map(|it| it.attempts).min().unwrap();
        let period = self.settings.iter().map(|it| it.period).max().unwrap();

        let is_end = |entry: &JobRunStatus| {
            let (last, count) = (due_of(entry), u32::try_from(entry.count).unwrap());
            match entry.outcome {
                Succeeded => last == due,
                _ if entry.is_triggered => false,
                Failed => last == due && entry.attempt >= attempts,
                Skipped => due <= last && last < due + period * count,
                _ => false,
            }
        };
        self.failed.contains(&due) || self.entries.iter().any(is_end)
    }

    fn note(&mut self, event: fmt::Arguments<'_>) {
        if self.verdict.violation.is_none() {
            let time = age().as_secs_f64();
            self.verdict.log.push(format!("{time:9.3}  {event}"));
        }
    }

    fn broke(&mut self, promise: Promise, how: &str) {
        self.note(format_args!("BROKEN: {how}"));
        self.verdict.violation.get_or_insert((promise, how.into()));
    }
}

impl Run {
    /// Returns whether `entry` can describe this run.
    fn is(&self, entry: &JobRunStatus) -> bool {
        let owner = format!("process {}", self.process.name);
        (due_of(entry), entry.attempt, entry.is_triggered)
            == (self.due, self.attempt, self.is_triggered)
            && entry.owner == Some(owner)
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

/// Returns the longest delay after a failed attempt.
fn max_delay(attempt: u32) -> Duration {
    10 * SECOND * 2_u32.pow(attempt - 1)
}
