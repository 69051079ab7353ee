//! Decides whether a job needs attention. `JobStatus::problem` and the gauges that drive the alerts
//! both use this one rule.
//!
//! The rule finds the first due time that still needs a successful run, ignoring due times during a
//! pause. [`Standing`] describes what has happened to that run so far, and [`Health::alarm`]
//! calculates when to report it as a problem. As a result, only a success or a new schedule clears
//! an alarm.
//!
//! During a rolling deployment, a job has several schedules. The rule is applied to each schedule
//! that might be in use, and a problem is reported only if all of them show a problem.
//!
//! A triggered run that fails appears in the history, but doesn't change the job's health.
//!
//! The gauges come from the replicas that schedule the job. If none is left, Prometheus never
//! learns about a pause, so `DistlockJobOverdue` still fires. For that alert, an interrupted run
//! that nobody takes over becomes overdue one period after it started.

use std::time::Duration;

use super::State;
use crate::jobs::Schedule;
use crate::jobs::run::{JobOutcome, Run, RunId, SkipReason};
use crate::jobs::schedule::max_pause_after;
use crate::jobs::time::{Millis, Seconds};

/// An idle job becomes overdue once a run has been ready to start for this long.
const GRACE: Duration = Duration::from_mins(5);

/// After this many consecutive interruptions, repeating a run is no longer treated as progress. A
/// few are normal in a rolling deployment, when old replicas take over the run from each other.
const MAX_INTERRUPTIONS: usize = 5;

/// If no run has started this long after a schedule's due time, the schedule is assumed to have
/// been replaced.
const LAPSE: Duration = Duration::from_secs(2);

/// The reason why a job [needs attention](crate::JobStatus::problem).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum JobProblem {
    /// A run has been in progress for longer than one period.
    Hanging,
    /// A due time has passed without a successful run, because the run was skipped or interrupted,
    /// or because no replica started it.
    Overdue,
    /// A scheduled run has failed and won't be retried.
    Failed,
    /// The key for the job's state, `<job>@status`, contains some other value.
    ///
    /// The job can't run until that value is deleted.
    Unreadable,
}

/// The state of a due time that hasn't had a successful run.
enum Standing {
    /// The job's last run failed at `since`, and the due time won't be attempted again.
    Failed { since: Seconds },
    /// The due time was skipped, and won't be attempted again.
    Skipped,
    /// The run keeps being interrupted, possibly because it crashes its own process.
    Crashing,
    /// The run is in progress again, after an interruption.
    Repeating { first_start: Seconds },
    /// The run is in progress. At `overrun`, it will have been running for a full period.
    Running { overrun: Seconds },
    /// The run waits for another run, or for another holder of the job's locks.
    Blocked,
    /// No run is in progress. A run can start at `since` or later, and `since` may be in the
    /// future.
    Ready { since: Seconds },
}

/// A problem that a job will have from a given time, unless its state changes first.
#[derive(Clone, Copy)]
struct Alarm {
    problem: JobProblem,
    from: Seconds,
}

/// A job's state, together with everything else that determines whether the job needs attention.
pub(in crate::jobs) struct Health<'a> {
    state: &'a State,
    /// The schedules to check the job against, each with the time at which it took effect.
    schedules: Vec<(&'a str, Schedule, Seconds)>,
    now: Millis,
    wait: Wait,
}

/// Whether a replica is waiting for a lock to start a run that is due. The job's state doesn't
/// record this.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::jobs) enum Wait {
    None,
    /// Somebody else holds a lock that the run needs.
    ForLock,
}

impl State {
    /// Collects the inputs for checking the job's health at `now`. `own` is the caller's schedule,
    /// which is passed in to avoid parsing it again.
    pub(in crate::jobs) fn health(
        &self,
        own: Option<&Schedule>,
        wait: Wait,
        now: Millis,
    ) -> Health<'_> {
        // During a deployment, the last run may have been on an old replica, so check both its
        // schedule and the newly deployed one. If the state doesn't say which schedule is deployed,
        // include every schedule that is newer than the last run's.
        let current_since = self.schedules.get(&self.schedule);
        let may_be_in_use = |(text, since): &(&String, &Seconds)| {
            let may_be_deployed = self.deployed.is_empty() && Some(*since) > current_since;
            **text == self.schedule || **text == self.deployed || may_be_deployed
        };

        let schedules = self.schedules.iter().filter(may_be_in_use);
        let schedules = schedules.filter_map(|(text, since)| {
            let own = own.filter(|own| own.to_string() == *text).cloned();
            let schedule = own.or_else(|| Schedule::parse(text))?;
            Some((text.as_str(), schedule, *since))
        });

        Health {
            state: self,
            schedules: schedules.collect(),
            now,
            wait,
        }
    }
}

impl Health<'_> {
    /// Returns the reason why the job currently needs attention, if there is one.
    pub(in crate::jobs) fn problem(&self) -> Option<JobProblem> {
        // A hanging run blocks all other runs, so report it even if it was triggered or the job is
        // paused.
        let now = self.now.seconds();
        let overrun = self.state.running.as_ref().and_then(|run| run.overrun);
        if overrun.is_some_and(|overrun| overrun <= now) {
            return Some(JobProblem::Hanging);
        }

        // If the last run failed and a later due time has also been missed, report the missed due
        // time, which matters more.
        let Some(failure) = self.failure() else {
            return self.problem_after(self.covered_until());
        };
        self.problem_after(failure).or(Some(JobProblem::Failed))
    }

    /// Returns the time at which the last run failed, if that failure needs attention.
    pub(in crate::jobs) fn failure(&self) -> Option<Seconds> {
        match self.standing(self.first_open_due_time()?) {
            Standing::Failed { since } if self.state.pause_at(self.now).is_none() => Some(since),
            _ => None,
        }
    }

    /// Returns when the job becomes overdue or hanging, unless its state changes first.
    pub(in crate::jobs) fn overdue_time(&self) -> Option<Seconds> {
        // Skip the first failed due time, which has its own alert. The job becomes overdue if the
        // next due time doesn't succeed either.
        let after = match self.failure() {
            Some(_) => self.first_open_due_time()?,
            None => self.covered_until(),
        };
        Some(self.alarm_after(after)?.from)
    }

    /// Returns the run that the replicas should be starting now.
    pub(in crate::jobs) fn expected_run(&self) -> Option<RunId> {
        let (_, schedule) = self.schedule()?;
        let now = self.now.seconds();
        let first = schedule.next(self.state.done).filter(|due| *due <= now)?;

        let due = schedule.latest(first, now);
        let attempt = self.failed_attempts(due).saturating_add(1);
        Some(RunId::Due { due, attempt })
    }

    /// Returns the schedule that is in use, which is normally the last run's schedule. If that
    /// schedule has since missed a run, it may have been replaced, so a schedule that hasn't missed
    /// a run is preferred.
    pub(in crate::jobs) fn schedule(&self) -> Option<(&str, &Schedule)> {
        let state = self.state;
        let rank = |(text, schedule, since): &&(&str, Schedule, Seconds)| {
            let next = schedule.next(state.reached.max(*since));
            let has_lapsed = next.is_some_and(|next| next + LAPSE <= self.now.seconds());
            (has_lapsed, *text != state.schedule)
        };
        let (text, schedule, _) = self.schedules.iter().min_by_key(rank)?;
        Some((text, schedule))
    }

    /// Returns the time up to which due times are covered by the last successful run.
    ///
    /// This is normally when the run finished. However, if any due times passed during the run, the
    /// latest of them still needs its own run.
    ///
    /// For example, a triggered run from 1:50 to 2:10 doesn't cover 2:00. The 2:00 run should start
    /// afterwards, and may still be missed.
    fn covered_until(&self) -> Seconds {
        let Some(success) = &self.state.success else {
            return Seconds(0);
        };
        let (begin, end) = (self.begin_of(success), end_of(success));

        let latest_meanwhile = |(_, schedule, since): &(&str, Schedule, Seconds)| {
            let first = schedule.next(begin.max(*since)).filter(|due| *due <= end)?;
            Some(schedule.latest(first, end))
        };
        let waiting = self.schedules.iter().filter_map(latest_meanwhile).max();
        waiting.map_or(end, Seconds::before)
    }

    /// Returns the time at which `run` began to hold up scheduled runs.
    fn begin_of(&self, run: &Run) -> Seconds {
        if let Some(due) = run.id.due_time() {
            return due;
        }

        // A trigger's time comes from the operator's clock, which may be ahead. Use the run's start
        // time if that is earlier.
        let asked = run.id.time();
        let begin = run.start.map_or(asked, |start| start.min(asked)).seconds();

        // A redo covers its own due time, even if its replica's clock hadn't reached that time yet.
        let begin = begin.max(run.id.redone().unwrap_or_default());

        // If the operator's clock is behind, `begin` may be too early. The triggered run can't have
        // held up scheduled runs that finished before it, so raise `begin` to at least the latest
        // of their due times.
        let history = self.state.history.iter().rev();
        let earlier = history.skip_while(|later| later.id != run.id);
        earlier
            .filter(|earlier| earlier.has_finished())
            .filter_map(|earlier| earlier.id.due_time())
            .fold(begin, Seconds::max)
    }

    /// Returns the first due time that hasn't had a successful run. If the last run failed, the
    /// result is no later than that run's due time, even if its schedule has since been replaced.
    fn first_open_due_time(&self) -> Option<Seconds> {
        let first = self.next_due_time(self.after_pauses(self.covered_until()));
        let failed = self.failed_run().and_then(|run| run.id.due_time());
        first.into_iter().chain(failed).min()
    }

    /// Returns the first due time after `after`. If there are several schedules, uses the one that
    /// is due last.
    fn next_due_time(&self, after: Seconds) -> Option<Seconds> {
        let next =
            |(_, schedule, since): &(&str, Schedule, Seconds)| schedule.next(after.max(*since));
        self.schedules.iter().filter_map(next).max()
    }

    fn problem_after(&self, after: Seconds) -> Option<JobProblem> {
        let alarm = self.alarm_after(after)?;
        (alarm.from <= self.now.seconds()).then_some(alarm.problem)
    }

    /// Returns the alarm for the first due time after `after` that isn't excused by a pause. If
    /// there are several schedules, returns the alarm that fires last.
    fn alarm_after(&self, after: Seconds) -> Option<Alarm> {
        let after = self.after_pauses(after);
        let of_schedule = |(_, schedule, since): &(&str, Schedule, Seconds)| {
            Some(self.alarm(schedule, schedule.next(after.max(*since))?))
        };
        let alarms = self.schedules.iter().filter_map(of_schedule);
        alarms.max_by_key(|alarm| alarm.from)
    }

    /// Advances `after` past the due times that don't need a run because the job was paused.
    fn after_pauses(&self, mut after: Seconds) -> Seconds {
        // The state stores only the latest pause, so search the history for due times that earlier
        // pauses skipped.
        for run in &self.state.history {
            match run.id.due_time() {
                Some(due) if due > after && run.was_skipped_for(SkipReason::Paused) => {
                    after = due;
                }
                Some(due) if due > after => break,
                _ => {}
            }
        }

        let Some(pause) = &self.state.pause else {
            return after;
        };

        // Once the pause is over, a due time that was missed before the pause needs attention
        // again.
        let is_over = self.state.pause_at(self.now).is_none();
        let next = self.next_due_time(after);
        if is_over && next.is_some_and(|due| due.millis() < pause.since) {
            return after;
        }
        after.max(pause.until.unwrap_or(self.now).seconds())
    }

    /// Returns the alarm for a due time that hasn't had a successful run. The alarm says when the
    /// job will need attention, and why.
    fn alarm(&self, schedule: &Schedule, due: Seconds) -> Alarm {
        let period = schedule.next(due).unwrap_or(Seconds::NEVER).since(due);
        let too_late = self.last_start(schedule, due);

        let (problem, from) = match self.standing(due) {
            Standing::Failed { since } => (JobProblem::Failed, since),
            Standing::Skipped | Standing::Crashing => (JobProblem::Overdue, due),
            Standing::Repeating { first_start } => (JobProblem::Overdue, first_start + period),
            Standing::Running { overrun } => (JobProblem::Hanging, overrun),
            Standing::Blocked => (JobProblem::Overdue, too_late),
            Standing::Ready { since } => (JobProblem::Overdue, too_late.min(since + GRACE)),
        };
        Alarm { problem, from }
    }

    /// Works out from the job's state why `due` hasn't had a successful run yet.
    fn standing(&self, due: Seconds) -> Standing {
        let state = self.state;
        let is_of_due = |run: &&Run| run.id.due_time() == Some(due);

        let runs = state.history.iter().rev().filter(is_of_due);
        let interrupted: Vec<_> = runs
            .take_while(|run| run.outcome == JobOutcome::Interrupted)
            .collect();
        if interrupted.len() >= MAX_INTERRUPTIONS {
            return Standing::Crashing;
        }

        if let Some(run) = state.running.as_ref().filter(is_of_due) {
            return match interrupted.last() {
                Some(first) => Standing::Repeating {
                    first_start: first.start.map_or(due, Millis::seconds),
                },
                None => Standing::Running {
                    overrun: run.overrun.unwrap_or(Seconds::NEVER),
                },
            };
        }

        // Once a later due time is reached, `due` isn't retried even if it has attempts left.
        if state.done >= due || state.reached > due {
            return match self.failed_run() {
                Some(run) if run.id.due_time() >= Some(due) => {
                    Standing::Failed { since: end_of(run) }
                }
                _ => Standing::Skipped,
            };
        }

        if state.running.is_some() || self.wait == Wait::ForLock {
            return Standing::Blocked;
        }

        // Only replicas with the old schedule retry a run after the schedule has changed, so if the
        // retry is late, none of them is left.
        let since = self.ready_since(due);
        if let Some(run) = self.failed_run().filter(is_of_due)
            && self.is_replaced(due)
            && since + GRACE <= self.now.seconds()
        {
            return Standing::Failed { since: end_of(run) };
        }
        Standing::Ready { since }
    }

    /// Returns whether a schedule may be in use that didn't have the due time `due`.
    fn is_replaced(&self, due: Seconds) -> bool {
        let lacks_due = |(_, schedule, since): &(&str, Schedule, Seconds)| {
            schedule.next(due.before().max(*since)) != Some(due)
        };
        self.schedules.iter().any(lacks_due)
    }

    /// Returns the earliest time at which an attempt for `due` can start, allowing for the end of
    /// the last run and any backoff.
    fn ready_since(&self, due: Seconds) -> Seconds {
        let last_run = self.state.history.iter().rfind(|run| run.start.is_some());
        let free_since = last_run.map_or(due, end_of).max(due);
        match self.failed_attempts(due) {
            0 => free_since,
            attempts => free_since + max_pause_after(attempts),
        }
    }

    /// Returns the job's last run, if it has failed.
    fn failed_run(&self) -> Option<&Run> {
        let last = self.state.last.as_ref();
        last.filter(|run| run.outcome == JobOutcome::Failed)
    }

    fn failed_attempts(&self, due: Seconds) -> u32 {
        match self.failed_run() {
            Some(run) if run.id.due_time() == Some(due) => run.id.attempt(),
            _ => 0,
        }
    }

    /// Returns the time at which it is too late for an attempt at `due`.
    fn last_start(&self, schedule: &Schedule, due: Seconds) -> Seconds {
        let limit = self.state.start_within.map(|time| due + time);
        let next = schedule.next(due).unwrap_or(Seconds::NEVER);
        next.min(limit.unwrap_or(Seconds::NEVER))
    }
}

/// Returns when a run finished. An interrupted run has no end time, so its start time is used.
fn end_of(run: &Run) -> Seconds {
    let end = run.ended.or(run.start.map(Millis::seconds));
    run.id.time().seconds().max(end.unwrap_or_default())
}
