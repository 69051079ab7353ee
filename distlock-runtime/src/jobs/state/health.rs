//! The one rule that says whether a job needs a person. `JobStatus::problem` and the gauges behind
//! the alerts both come from here.
//!
//! The rule judges by what a job achieves. Take the first due time after the last success:
//!
//! | That due time | Problem |
//! |---|---|
//! | falls into a pause | none. The due times after the pause count |
//! | hasn't come, or may still start | none |
//! | is running, for less than a period since its first start | none, however late that start was |
//! | has failed, and gets a further attempt | none |
//! | has failed for good | failed |
//! | was skipped, or nobody has started it in time | overdue |
//! | was interrupted, and no replica has taken it over | overdue |
//! | is running for longer than a period | hanging |
//!
//! A triggered run that fails or hangs counts, too. During a rolling deployment a job has several
//! schedules, and is overdue only by all that may be in use.

use std::time::Duration;

use super::State;
use crate::jobs::Schedule;
use crate::jobs::run::{JobOutcome, Run};
use crate::jobs::time::{Millis, Seconds};

/// How long after its due time or its start a run may go without a replica, before that shows. The
/// other replicas first look at a run after a few seconds.
const GRACE: Duration = Duration::from_secs(10);

/// Tells why a job [needs a person](crate::JobStatus::problem).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum JobProblem {
    /// A run has been in progress for longer than a period.
    Hanging,
    /// A due time has passed without a success: it was skipped or interrupted, or no replica has
    /// started it.
    Overdue,
    /// The last run has failed, and gets no further attempt.
    Failed,
}

/// The schedules by which a job is judged, each with the time after which its due times count.
pub(in crate::jobs) struct Health<'a> {
    state: &'a State,
    schedules: Vec<(&'a str, Schedule, Seconds)>,
    now: Millis,
}

impl State {
    /// Prepares the rule for the time `now`. `own` is a schedule that needn't be parsed again.
    pub(in crate::jobs) fn health(&self, own: Option<&Schedule>, now: Millis) -> Health<'_> {
        // A replica of the old deployment may have had the last run. So beside the schedule of that
        // run, those count that were deployed later.
        let current_since = self.schedules.get(&self.schedule);
        let may_be_in_use = |(text, since): &(&String, &Seconds)| {
            **text == self.schedule || **text == self.deployed || Some(*since) > current_since
        };
        let schedules = self.schedules.iter().filter(may_be_in_use);
        let schedules = schedules.filter_map(|(text, since)| {
            let own = own.filter(|own| own.to_string() == *text).cloned();
            Some((
                text.as_str(),
                own.or_else(|| Schedule::parse(text))?,
                *since,
            ))
        });
        Health {
            state: self,
            schedules: schedules.collect(),
            now,
        }
    }
}

impl Health<'_> {
    /// Applies the rule. `abandoned` is the run that was in progress, if no replica holds its lock.
    pub(in crate::jobs) fn problem(&self, abandoned: Option<&Run>) -> Option<JobProblem> {
        let (state, now) = (self.state, self.now.seconds());
        let overrun = state.running.as_ref().and_then(|run| run.overrun);
        if overrun.is_some_and(|overrun| overrun <= now) {
            return Some(JobProblem::Hanging);
        }
        if state.pause_at(self.now).is_some() {
            return None;
        }
        // While replicas come to each due time, a failure says more than its consequence.
        let failure = self.failure();
        let after = failure.map_or(Seconds(0), end_of).max(self.counts_from());
        let is_abandoned = abandoned.is_some_and(|run| {
            let start = run.start.unwrap_or_default().seconds();
            !run.id.is_trigger() && start + GRACE <= now && self.last_success() < start
        });
        if is_abandoned || self.overdue_after(after).is_some_and(|time| time <= now) {
            return Some(JobProblem::Overdue);
        }
        failure.map(|_| JobProblem::Failed)
    }

    /// Returns the last run if it has failed for good, and the job isn't paused.
    pub(in crate::jobs) fn failure(&self) -> Option<&Run> {
        let state = self.state;
        let last = state.last.as_ref()?;
        let may_be_retried = last.id.due_time().is_some_and(|due| {
            let is_running = self.running(due).is_some();
            let may_start = |schedule| self.now.seconds() < self.last_start(schedule, due);
            let mut schedules = self.schedules.iter().map(|(_, schedule, _)| schedule);
            state.done < due && (is_running || schedules.any(may_start))
        });
        let is_paused = state.pause_at(self.now).is_some();
        (last.outcome == JobOutcome::Failed && !may_be_retried && !is_paused).then_some(last)
    }

    /// Returns the time from which the job is overdue, unless a run succeeds before.
    pub(in crate::jobs) fn overdue_time(&self) -> Option<Seconds> {
        self.overdue_after(self.counts_from())
    }

    /// Returns the schedule that is in use. That is the one of the last run, unless its next due
    /// time has passed without a replica, and another schedule's hasn't.
    pub(in crate::jobs) fn schedule(&self) -> Option<(&str, &Schedule)> {
        let state = self.state;
        let rank = |(text, schedule, since): &&(&str, Schedule, Seconds)| {
            let next = schedule.next(state.reached.max(*since));
            let has_lapsed = next.is_some_and(|next| next + GRACE / 5 <= self.now.seconds());
            (has_lapsed, *text != state.schedule)
        };
        let (text, schedule, _) = self.schedules.iter().min_by_key(rank)?;
        Some((text, schedule))
    }

    /// Returns the time after which due times are expected to succeed.
    fn counts_from(&self) -> Seconds {
        let pause = self.state.pause.as_ref();
        let resumed = pause.map(|pause| pause.until.unwrap_or(self.now).seconds());
        self.last_success().max(resumed.unwrap_or_default())
    }

    fn last_success(&self) -> Seconds {
        self.state.success.as_ref().map_or(Seconds(0), end_of)
    }

    /// Returns when the first due time after `after` has passed without a success, by each schedule.
    fn overdue_after(&self, after: Seconds) -> Option<Seconds> {
        let of_schedule = |(_, schedule, since): &(&str, Schedule, Seconds)| {
            let due = schedule.next(after.max(*since))?;
            let next = schedule.next(due)?;
            let has_failed = |run: &Run| run.id.due_time() >= Some(due) && run.has_finished();
            Some(if let Some(run) = self.running(due) {
                // A repeat doesn't get a new period, or a run that kills its process would never show.
                let starts = self.state.history.iter().chain([run]);
                let starts = starts.filter(|earlier| earlier.id == run.id);
                let first_start = starts.filter_map(|run| run.start).min()?.seconds();
                first_start.max(due) + next.since(due)
            } else if self.state.last.as_ref().is_some_and(has_failed) {
                next
            } else if self.state.done >= due {
                due
            } else {
                self.last_start(schedule, due)
            })
        };
        self.schedules.iter().filter_map(of_schedule).max()
    }

    fn running(&self, due: Seconds) -> Option<&Run> {
        let running = self.state.running.as_ref();
        running.filter(|run| run.id.due_time() == Some(due))
    }

    /// Returns the time at which it is too late for an attempt at `due`.
    fn last_start(&self, schedule: &Schedule, due: Seconds) -> Seconds {
        let limit = self.state.start_within.map(|time| due + time);
        let next = schedule.next(due).unwrap_or(Seconds::NEVER);
        next.min(limit.unwrap_or(Seconds::NEVER))
    }
}

/// Returns when a run has ended, or else when it was due.
fn end_of(run: &Run) -> Seconds {
    run.id.time().seconds().max(run.ended.unwrap_or_default())
}
