//! Checks that a run starts only when it may, and as soon as it can.

use std::time::Duration;

use super::{Judge, Run, RunId, due_of};
use crate::JobOutcome::{Interrupted, Skipped};
use crate::JobRunStatus;
use crate::sim::age;
use crate::sim::jobs::SECOND;
use crate::sim::jobs::random::manual::{Excuse, Promise};
use crate::sim::jobs::random::scenario::TTL;
use crate::sim::jobs::random::timeline::Kind;

impl Judge {
    /// Checks a run that is starting on `process`, before it is added to the earlier runs.
    pub(super) fn check_start(&mut self, id: RunId, process: usize) {
        // The replicas' clocks drift by a fraction of a second.
        if age() + SECOND < id.due {
            self.broke(Promise::RunsWhenDue, "the run is early");
        }

        self.check_repeat(id);
        if id.is_triggered {
            return;
        }

        if self.succeeded.contains(&id.due) {
            self.broke(Promise::SuccessIsFinal, "that due time has a success");
        }
        if self.scheduled().any(|earlier| earlier.id.due > id.due) {
            self.broke(Promise::RunsAreInOrder, "a later due time has started");
        }

        let deployed = Duration::ZERO..=id.due;
        if !(self.timeline.settings_during(deployed)).any(|it| it.is_due(id.due)) {
            self.broke(Promise::RunsWhenDue, "the job wasn't due at that time");
        }

        if id.attempt > 1 {
            self.check_attempt(id, process);
        }
        self.check_deadline(id, process);
        self.check_pause(id, process);
        self.check_wait(id);
    }

    /// Checks that a run starts again only after an interruption.
    fn check_repeat(&mut self, id: RunId) {
        let earlier = self.runs.iter().filter(|run| run.id == id);
        let causes: Vec<_> = earlier.map(|run| self.cause_of_interruption(run)).collect();

        // Several commands can redo the same due time, and their runs look alike.
        let (promise, requests) = if id.is_triggered {
            (Promise::TriggerRuns, self.commands.count_triggers(id.due))
        } else {
            (Promise::AttemptsAreLimited, 1)
        };

        if causes.iter().filter(|cause| cause.is_none()).count() >= requests {
            self.broke(promise, "nothing calls for another start");
        } else if causes.len() >= requests {
            causes.into_iter().flatten().for_each(|it| self.excuse(it));
        }
    }

    /// Checks that a retry is within `attempts`, and follows a failure and its delay.
    fn check_attempt(&mut self, id: RunId, process: usize) {
        let since_due = id.due.saturating_sub(SECOND)..=age();
        if (self.timeline.settings_during(since_due)).all(|it| it.attempts < id.attempt) {
            self.broke(Promise::AttemptsAreLimited, "no attempt was left");
        }

        let mut earlier = self.runs.iter();
        let Some(failure) = earlier.find(|run| run.id == id.previous() && run.has_failed()) else {
            return self.broke(
                Promise::AttemptsAreLimited,
                "the last attempt hasn't failed",
            );
        };

        // Other replicas retry earlier, and the end of a run is saved in whole seconds.
        let settings = self.timeline.settings_of(process);
        let delay = settings.delay_after(failure.id.attempt);
        if age() + (5 + 2) * SECOND < failure.last_step + delay {
            let cause = self.settings_for(id.due, age()).err();
            self.require(cause, Promise::RetryIsOnTime, "the retry is early");
        }
    }

    /// Checks `start_within`, or the limit that applies without it.
    fn check_deadline(&mut self, id: RunId, process: usize) {
        // A replica can be interrupted after it has recorded a start, but before the function runs.
        let is_interruption = |it: &JobRunStatus| it.outcome == Interrupted && RunId::of(it) == id;
        let is_repeat =
            self.last_start_of(id).is_some() || self.entries.iter().any(is_interruption);

        let settings = self.timeline.settings_of(process);
        let deadline = settings.deadline(id.due, is_repeat);
        self.check_recorded_by(deadline, process, Promise::StartsWithinLimit);
    }

    fn check_pause(&mut self, id: RunId, process: usize) {
        if self.commands.paused_since(id.due).is_some() {
            self.broke(Promise::PausedJobIsIdle, "the run was due during a pause");
        }
        if let Some(since) = self.commands.paused_since(age()) {
            self.check_recorded_by(since, process, Promise::PausedJobIsIdle);
        }
    }

    /// Checks that `process` can have recorded the start of its run by `deadline`.
    fn check_recorded_by(&mut self, deadline: Duration, process: usize, promise: Promise) {
        if age() > deadline + self.write_time() {
            let starting = deadline.saturating_sub(TTL)..=deadline + self.write_time();
            let is_slow = self.timeline.touched(Kind::Fault, process, &starting);
            let cause = is_slow.then_some(Excuse::SlowStart);
            self.require(cause, promise, "the run may no longer start");
        }
    }

    /// Checks that a run hasn't waited without a cause.
    fn check_wait(&mut self, id: RunId) {
        let cause = match self.wait_of(id) {
            Ok((wait, _)) if self.is_prompt(&wait) => return,
            Ok((wait, _)) => self.cause_of_wait(&wait, *wait.span.start()),
            Err(_) if age() < id.due + self.write_time() => return,
            Err(excuse) => Some(excuse),
        };
        self.require(cause, self.promise_to_start(id), "the run is late");
    }

    /// Checks that a failed attempt is retried if nothing stands in the way.
    pub(super) fn check_retry(&mut self) {
        let Some(&Run { id: failed, .. }) = self.open_failure() else {
            return;
        };

        // The cause of a skip has been checked already.
        let is_skip = |it: &JobRunStatus| {
            it.outcome == Skipped && !it.is_triggered && due_of(it) == failed.due
        };
        if self.entries.iter().any(is_skip) {
            return;
        }

        let attempt = failed.attempt + 1;
        if let Ok((wait, settings)) = self.wait_of(RunId { attempt, ..failed })
            && attempt <= settings.attempts
            && self.had_chance(&wait)
        {
            self.broke(Promise::RetryIsOnTime, "the next attempt hasn't started");
        }
    }

    /// Returns the promise that the scheduled run `id` starts.
    pub(super) fn promise_to_start(&self, id: RunId) -> Promise {
        match (self.last_start_of(id), id.attempt) {
            (Some(_), _) => Promise::InterruptedRunIsRepeated,
            (None, 1) => Promise::RunsWhenDue,
            (None, _) => Promise::RetryIsOnTime,
        }
    }
}
