//! Checks that the job's status is true, and that it accounts for every due time.

use std::time::Duration;

use super::{Judge, Run, due_of};
use crate::JobOutcome::{Failed, Skipped, Succeeded};
use crate::sim::age;
use crate::sim::jobs::random::manual::{Excuse, Promise};
use crate::sim::jobs::random::scenario::{TTL, max_delay};
use crate::sim::jobs::random::timeline::Kind;
use crate::sim::jobs::{MINUTE, SECOND, since_beginning};
use crate::{JobProblem, JobRunStatus, JobStatus};

/// How long a retry may be late before the job needs attention.
const GRACE: Duration = Duration::from_mins(5);

impl Judge {
    /// Checks a status. `active` is the [active run](Self::active_run) before the status was read.
    pub(in crate::sim::jobs::random) fn saw(
        &mut self,
        status: Option<JobStatus>,
        active: Option<usize>,
    ) {
        self.record_schedule(status.as_ref());
        let Some(status) = status else {
            return;
        };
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

        let active = active.filter(|_| active == self.active_run());
        let is_shown = |run: &Run| status.running.as_ref().is_some_and(|it| run.is(it));
        if let Some(run) = active.map(|it| &self.runs[it]).filter(|it| !is_shown(it)) {
            let cause = self.removal_since(run.start.saturating_sub(TTL));
            self.require(
                cause,
                Promise::StatusIsTrue,
                "the run in progress isn't shown",
            );
        }

        self.check_problem(&status);
        self.check_retry();
        self.status = Some(status);
    }

    /// Records which schedule the job has, or that it has been removed.
    fn record_schedule(&mut self, status: Option<&JobStatus>) {
        let Some(JobStatus { schedule, .. }) = status else {
            let timeline = &mut self.timeline;
            self.removal
                .get_or_insert_with(|| timeline.begin(Kind::Removal));
            return;
        };
        if let Some(removal) = self.removal.take() {
            self.timeline.end(&removal);
        }

        match self.schedules.last_mut() {
            Some((_, shown)) if shown == schedule => return,
            Some((span, _)) => *span = *span.start()..=age(),
            None => {}
        }
        self.schedules
            .push((age()..=Duration::MAX, schedule.clone()));
    }

    fn removal_since(&self, time: Duration) -> Option<Excuse> {
        let is_removed = self.timeline.has(Kind::Removal, &(time..=age()));
        is_removed.then_some(Excuse::Removed)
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

        let runs = || self.runs.iter().filter(|run| run.is(entry));
        match entry.outcome {
            Succeeded if runs().any(|run| run.is_ok == Some(true)) => {}
            Failed if runs().any(Run::has_failed) => {}
            Succeeded | Failed if runs().any(|run| run.was_told_to_stop) => {
                self.broke(Promise::StoppedRunIsInterrupted, "the run has an outcome");
            }
            Succeeded | Failed => self.broke(Promise::StatusIsTrue, "no run had that outcome"),
            Skipped => self.check_skip(entry),
            _ => {}
        }
        self.entries.push(entry.clone());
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
                self.excuse(Excuse::OldRedo);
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

        let is_due = age() > quiet_since + max_delay(failure.id.attempt) + GRACE + MINUTE;
        let needs_attention = is_due && is_idle && status.history.iter().any(is_saved);
        if needs_attention && status.problem.is_none() {
            let cause = self.removal_since(failure.id.due);
            self.require(cause, Promise::FailureIsAProblem, "the job has no problem");
        }
    }

    /// Returns the latest scheduled run if it has failed, and nothing has made up for that.
    pub(super) fn open_failure(&self) -> Option<&Run> {
        let failure = self.scheduled().next_back().filter(|it| it.has_failed())?;
        let makes_up = |run: &Run| {
            run.is_ok == Some(true) && (run.id.due == failure.id.due || run.start > failure.start)
        };
        (!self.runs.iter().any(makes_up)).then_some(failure)
    }
}

/// # The end of the history
impl Judge {
    /// Checks that the job works again at `last_due`, which is long after the last action.
    pub(super) fn check_recovery(&mut self, last_due: Duration) {
        let problem = self.status.as_ref().and_then(|status| status.problem);
        if !self.succeeded.contains(&last_due) {
            self.broke(Promise::JobKeepsRunning, "the last due time has no success");
        } else if problem.is_some() {
            self.broke(Promise::StatusIsTrue, "the job still has a problem");
        }
    }

    /// Checks that the job has accounted for each due time up to `last_due`.
    pub(super) fn check_due_times(&mut self, last_due: Duration) {
        let mut due = Duration::ZERO;
        while due < last_due {
            // The schedules are those of the replicas, including the last ones before a gap.
            let mut all: Vec<_> = self.timeline.settings_during(due..=due).collect();
            if all.is_empty() {
                all.extend(
                    self.timeline
                        .settings_during(Duration::ZERO..=due + SECOND)
                        .last(),
                );
            }
            due = all.iter().map(|it| it.next_due(due)).min().unwrap();
            self.check_due_time(due);
        }

        let started: Vec<_> = self.scheduled().map(|run| run.id.due).collect();
        for due in started {
            self.check_due_time(due);
        }
    }

    fn check_due_time(&mut self, due: Duration) {
        if due > age() || self.is_reported(due) {
            return;
        }

        // Once a due time has started, the job has to account for it under any schedule.
        let has_started = self.scheduled().any(|run| run.id.due == due);
        let cause = self.settings_for(due, self.overtaken(due)).err();
        let cause = cause.filter(|cause| !has_started || *cause == Excuse::Removed);
        self.require(
            cause,
            Promise::DueTimeIsReported,
            &format!("{due:?} has no end"),
        );
    }

    fn is_reported(&self, due: Duration) -> bool {
        let since_due = due.saturating_sub(SECOND)..=self.overtaken(due);
        let attempts = self
            .timeline
            .settings_during(since_due)
            .map(|it| it.attempts);
        let attempts = attempts.min().unwrap_or(1);

        // An entry doesn't say under which schedule it has counted its skips.
        let periods = self.timeline.settings_during(Duration::ZERO..=age());
        let period = periods.map(|it| it.period).max().unwrap();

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
}
