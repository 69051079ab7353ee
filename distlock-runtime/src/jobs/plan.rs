//! Decides what a replica does next for a job. This file never reads a clock, sends a request or
//! logs anything. `replica` registers the job, and then carries out the steps.
//!
//! An operator's command affects each [`Step`] as follows:
//!
//! | Step | A trigger, a pause or a resume (a *wake-up*) | A shutdown or `stop_job` |
//! |---|---|---|
//! | the first registration, `Register` | raises the priority of the wait for a permit, and stays pending | ends the loop at the next wait. `stop_job` waits for writes that are in flight |
//! | `Sleep`, `AwaitRetry` | ends the sleep, and leads to `FindRun` | ends the loop |
//! | `Follow`, `Learn` | ends the delay before the read | ends the loop |
//! | any wait for a permit, before a run | raises the priority | ends the loop |
//! | `Start`, `StandBy` or `FinishFirst`, waiting for a lock | stays pending. A call that waits for the job's lock acknowledges the trigger | ends the loop |
//! | the same steps, running the function | stays pending | lets the run finish, until the shutdown's deadline |
//! | the other steps, and the backoff after an error | stays pending | ends the loop at the next wait |
//!
//! Only `FindRun` handles a wake-up, so one that arrives during any other step also ends the next
//! sleep. A pause doesn't change the steps or stop a run: `Start` finds the pause in the job's
//! state, and reports the run as skipped (see `start`).

#[cfg(test)]
mod tests;

use std::time::Duration;

use super::run::{JobOutcome, Run, RunId};
use super::schedule::{FailedOn, Schedule};
use super::time::{Millis, Seconds};
use crate::base::clock::Time;

/// How far the wall clock must jump backwards to be treated as set back. A smaller jump only delays
/// the next run.
const MIN_CLOCK_STEP: Duration = Duration::from_secs(2);

#[derive(Debug, PartialEq)]
pub(super) enum Step {
    /// Sleep until the next due time.
    Sleep(Time),
    /// Sleep until the backoff after a failed attempt is over.
    AwaitRetry(Time),
    /// Read the state to find an unfinished or triggered run. Contains the time at which the
    /// interrupted sleep would have ended.
    FindRun(Time),
    /// Wait for a permit and run the job, unless another replica is handling the run.
    Start(Goal),
    /// Read the other replica's outcome a little later, which is cheaper than waiting for its lock.
    Follow(Goal),
    /// Wait for the other replica's lock, and take over the run if that replica crashes.
    StandBy(Goal),
    /// Finish an earlier run that blocks the goal's run.
    FinishFirst(Goal, Box<Run>),
    /// Cache another replica's outcome, so that the next run's first write doesn't conflict.
    Learn(Goal, Box<Run>),
    /// Record another replica's outcome in the state, in case that replica crashed before it could.
    Record(Box<Run>),
    /// Stop pursuing the goal, and check for more work if a wake-up led to it.
    Leave(Goal),
    /// Register again in a new era, so that the job's records don't expire if it rarely runs.
    Register,
    /// Report that the wall clock was set back.
    ClockSetBack { from: Seconds, to: Seconds },
}

/// How a step ended.
#[derive(Debug)]
pub(super) enum Event {
    Done,
    Woken,
    Found(RunId),
    /// No permit became available in time, so no request was sent.
    NoPermit,
    Ended(Box<Run>, Source),
    /// The given run has to finish first.
    After(Box<Run>),
    /// Another replica holds the run's outer lock.
    Held,
    /// The wait for the job's lock timed out, but the run may still start later.
    JobIsBusy,
    /// A request failed or a lock was lost, and the replica has backed off.
    Error,
}

/// An `Err` ends the loop, or becomes [`Event::Error`] if a retry may help.
pub(super) type StepResult = Result<Event, crate::LockError>;

/// How this replica found out about an outcome.
#[derive(Clone, Copy, Debug)]
pub(super) enum Source {
    /// This replica ran the job's function and recorded the outcome in the state.
    OwnRun,
    /// This replica read or inferred the state, or recorded a skip in it.
    State,
    /// This replica found another replica's saved result, and hasn't read the state since.
    Result,
}

/// A run that this replica needs an outcome for, either by running the job or from another replica.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Goal {
    pub(super) id: RunId,
    pub(super) cause: Cause,
    /// Whether another replica is handling the run.
    pub(super) is_elsewhere: bool,
}

/// The reason for a goal, with the deadline at which the replica gives up on it. After that
/// deadline, the next run repeats or skips the unfinished run.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Cause {
    Schedule(Seconds),
    WakeUp(Time),
}

/// The current wall-clock time, monotonic time and era, which the caller reads for the plan.
#[derive(Clone, Copy)]
pub(super) struct Now {
    pub(super) wall: Millis,
    pub(super) time: Time,
    pub(super) era: u64,
}

/// A replica's position in the schedule.
pub(super) struct Plan<'a> {
    schedule: &'a Schedule,
    /// The time up to which due times have been handled, and the first due time after it.
    after: Seconds,
    next_due: Seconds,
    /// The attempt that follows a failure, and the end of its backoff.
    retry: Option<(RunId, Time)>,
    /// The era of the last registration.
    era: u64,
}

impl Plan<'_> {
    pub(super) fn new(schedule: &Schedule, after: Seconds, era: u64) -> Plan<'_> {
        Plan {
            schedule,
            after,
            next_due: schedule.next(after).unwrap_or(Seconds::NEVER),
            retry: None,
            era,
        }
    }

    /// Returns the step that follows `step`, which ended with `event`.
    pub(super) fn next(&mut self, step: &Step, event: Event, now: Now) -> Step {
        use Step::{AwaitRetry, FindRun, FinishFirst, Follow, Leave, Sleep, StandBy, Start};

        match (step, event) {
            (&(Sleep(end) | AwaitRetry(end)), Event::Woken) => FindRun(end),
            (&FindRun(end), Event::Found(id)) => Start(Goal::new(id, Cause::WakeUp(end))),

            (&(Start(goal) | Follow(goal) | StandBy(goal)), Event::Ended(run, source)) => {
                self.conclude(goal, run, source, now)
            }
            (&(Start(goal) | StandBy(goal) | FinishFirst(goal, _)), Event::After(earlier)) => {
                FinishFirst(goal, earlier)
            }
            (&Start(goal), Event::Held) => Follow(goal),
            (&Start(goal), Event::NoPermit) => Leave(goal),

            // Wait for a permit again, because all jobs retry at the same time after an outage.
            (&StandBy(goal), Event::Error) | (&Start(goal), _) => goal.persist(false, now),
            (&(Follow(goal) | StandBy(goal)), _) => goal.persist(true, now),
            (&FinishFirst(goal, _), _) => goal.persist(goal.is_elsewhere, now),

            (Step::Register, _) => self.sleep(now),
            _ => self.by_schedule(now),
        }
    }

    /// Returns the step for a replica that has no goal.
    pub(super) fn by_schedule(&mut self, now: Now) -> Step {
        let second = now.wall.seconds();
        if let Some((id, end)) = self.retry {
            if now.time < end {
                return Step::AwaitRetry(end);
            }

            self.retry = None;
            if second < self.next_due {
                return Step::Start(Goal::new(id, Cause::Schedule(self.next_due)));
            }
        }

        // Continue from the current time, or the job would sleep until the clock caught up again.
        if second + MIN_CLOCK_STEP < self.after {
            let from = self.after;
            *self = Plan::new(self.schedule, second, self.era);
            return Step::ClockSetBack { from, to: second };
        }

        // If several due times have passed, run only the latest one.
        if second >= self.next_due {
            let due = self.schedule.latest(self.next_due, second);
            *self = Plan::new(self.schedule, due, self.era);
            let id = RunId::Due { due, attempt: 1 };
            return Step::Start(Goal::new(id, Cause::Schedule(self.next_due)));
        }

        if self.era != now.era {
            self.era = now.era;
            return Step::Register;
        }
        self.sleep(now)
    }

    fn sleep(&self, now: Now) -> Step {
        let time = self.next_due.millis().since(now.wall);
        Step::Sleep(now.time.saturating_add(time))
    }

    /// Returns the step that follows the goal's outcome.
    fn conclude(&mut self, goal: Goal, run: Box<Run>, source: Source, now: Now) -> Step {
        let (due, attempt) = (self.after, goal.id.attempt());
        let needs_retry = run.outcome == JobOutcome::Failed && attempt < self.schedule.attempts;
        let failed_on = match (goal.cause, source) {
            (Cause::WakeUp(_), Source::Result) => return Step::Record(run),
            (Cause::WakeUp(_), _) => return Step::Leave(Goal::new(goal.id, goal.cause)),
            (_, Source::OwnRun) if needs_retry => FailedOn::ThisReplica,
            _ if needs_retry => FailedOn::OtherReplica,
            // The replica that failed may have had more attempts than the job has now.
            (_, Source::Result) if run.outcome == JobOutcome::Failed => return Step::Record(run),
            (_, Source::Result) => return Step::Learn(goal, run),
            _ => return self.by_schedule(now),
        };

        // Part of the backoff has already passed, perhaps all of it after a restart or an outage.
        let mut pause = self.schedule.pause_after(due, attempt, failed_on);
        if let Some(end) = run.end() {
            pause = pause.saturating_sub(now.wall.since(end));
        }

        let attempt = attempt + 1;
        let end = now.time.saturating_add(pause.min(goal.time_left(now)));
        self.retry = Some((RunId::Due { due, attempt }, end));
        self.by_schedule(now)
    }
}

impl Goal {
    fn new(id: RunId, cause: Cause) -> Goal {
        Goal {
            id,
            cause,
            is_elsewhere: false,
        }
    }

    /// Tries again to get the outcome, if there is time left.
    fn persist(mut self, is_elsewhere: bool, now: Now) -> Step {
        self.is_elsewhere = is_elsewhere;
        match self.time_left(now) {
            Duration::ZERO => Step::Leave(self),
            _ if is_elsewhere => Step::StandBy(self),
            _ => Step::Start(self),
        }
    }

    pub(super) fn time_left(self, now: Now) -> Duration {
        match self.cause {
            Cause::Schedule(next_due) => next_due.millis().since(now.wall),
            Cause::WakeUp(end) => end.saturating_since(now.time),
        }
    }
}

/// Returns the backoff after a failure of the run `id`, or `None` if it isn't retried.
pub(super) fn retry_pause(schedule: &Schedule, id: RunId, on: FailedOn) -> Option<Duration> {
    let due = id.due_time().filter(|_| id.attempt() < schedule.attempts)?;
    Some(schedule.pause_after(due, id.attempt(), on))
}
