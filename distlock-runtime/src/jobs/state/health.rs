//! The one rule that says whether a job needs a person. `JobStatus::problem` and the gauges behind
//! the alerts both come from here.
//!
//! The rule judges by what a job achieves. Take the first due time after the last success:
//!
//! | That due time | Problem |
//! |---|---|
//! | falls into a pause, or could still start when that began | none. The due times after the pause count |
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
use crate::jobs::run::{JobOutcome, PAUSED, Run};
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
        // run, the deployed one counts. If the state doesn't name it, any newer one may be it.
        let current_since = self.schedules.get(&self.schedule);
        let may_be_in_use = |(text, since): &(&String, &Seconds)| {
            let may_be_deployed = self.deployed.is_empty() && Some(*since) > current_since;
            **text == self.schedule || **text == self.deployed || may_be_deployed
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
        let after = self.after_pauses(failure.map_or(Seconds(0), end_of).max(self.last_success()));
        let is_abandoned = abandoned.is_some_and(|run| {
            let start = run.start.unwrap_or_default().seconds();
            !run.id.is_trigger() && start + GRACE <= now && self.last_success() < start
        });
        if is_abandoned || self.overdue_after(after).is_some_and(|time| time <= now) {
            return Some(JobProblem::Overdue);
        }
        failure.map(|_| JobProblem::Failed)
    }

    /// Returns the last run that gets no further attempt, if it has failed and the job isn't paused.
    pub(in crate::jobs) fn failure(&self) -> Option<&Run> {
        let state = self.state;
        let may_be_retried = |due: Seconds| {
            let is_running = self.running(due).is_some();
            let may_start = |schedule| self.now.seconds() < self.last_start(schedule, due);
            let mut schedules = self.schedules.iter().map(|(_, schedule, _)| schedule);
            state.done < due && (is_running || schedules.any(may_start))
        };
        let finished = state.history.iter().rev().filter(|run| run.has_finished());
        let mut runs = state.last.iter().chain(finished);
        let last = runs.find(|run| !run.id.due_time().is_some_and(may_be_retried))?;
        let is_paused = state.pause_at(self.now).is_some();
        (last.outcome == JobOutcome::Failed && !is_paused).then_some(last)
    }

    /// Returns the time from which the job is overdue, unless a run succeeds before.
    pub(in crate::jobs) fn overdue_time(&self) -> Option<Seconds> {
        self.overdue_after(self.after_pauses(self.last_success()))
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

    /// Moves `after` past the due times that pauses excuse. A job that was overdue before a pause
    /// is still overdue after it.
    fn after_pauses(&self, after: Seconds) -> Seconds {
        // The state keeps only the latest pause, but the history has the due times of earlier ones.
        let history = self.state.history.iter();
        let later = history.filter(|run| run.id.due_time() > Some(after));
        let paused = later.take_while(|run| run.error.as_deref() == Some(PAUSED));
        let after = paused
            .filter_map(|run| run.id.due_time())
            .last()
            .unwrap_or(after);
        let Some(pause) = &self.state.pause else {
            return after;
        };
        let overdue = self.overdue_after(after);
        let was_overdue = overdue.is_some_and(|time| time.millis() < pause.since);
        if was_overdue && self.state.pause_at(self.now).is_none() {
            after
        } else {
            after.max(pause.until.unwrap_or(self.now).seconds())
        }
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
            let has_failed = self.state.last.as_ref().is_some_and(has_failed);
            // After a failure, the next due time gets its chance.
            let running = self
                .running(due)
                .or(self.running(next).filter(|_| has_failed));
            Some(if let Some(run) = running {
                // A repeat doesn't get a new period, or a run that kills its process would never show.
                let starts = self.state.history.iter().chain([run]);
                let starts = starts.filter(|earlier| earlier.id == run.id);
                let first_start = starts.filter_map(|run| run.start).min()?.seconds();
                first_start.max(due) + next.since(due)
            } else if has_failed {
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
