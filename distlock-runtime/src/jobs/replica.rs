//! The loop of a replica.
//!
//! 1. Register the schedule in the job's state, and look for a missed due time to catch up.
//! 2. Sleep until the next due time. If several have passed, only the latest one runs.
//! 3. Make the call for its first attempt (`attempt`), until there is an outcome or the next due
//!    time has come. If the call finds another run that has to end first, make the call for that
//!    run, and then come back.
//! 4. After a failure with attempts left, back off and repeat step 3. Otherwise go to step 2.
//!
//! A trigger wakes the replica from both sleeps (`triggers`). It then does step 3 for the run that
//! is next in line.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};

use super::attempt::{Attempt, NoOutcome};
use super::run::{BLOCKED, JobOutcome, PAUSED, Run, RunId};
use super::running::RunningGuard;
use super::state::{State, era};
use super::{Job, JobRun, MAX_SLEEP, Work, now, until};
use crate::LockError;
use crate::call::Purpose;
use crate::clock::{Time, unix_millis};

/// The threshold above which the wall clock counts as set back. A smaller step only delays the next
/// run.
const MIN_CLOCK_STEP_SECS: u64 = 2;

/// The backoff after a permanent store error. It is long, because each retry is logged.
const PAUSE_AFTER_REFUSAL: Duration = Duration::from_secs(10);

/// The time allowed for the store requests of a takeover.
const TAKEOVER_MARGIN: Duration = Duration::from_secs(5);

/// The outcome of a run, as this replica has learned it.
struct Ended {
    run: Run,
    ran_here: bool,
}

impl Job {
    /// Runs the loop. It ends only with an error, which is `ShuttingDown` in the normal case.
    pub(super) async fn run<F: Work>(
        self,
        mut work: impl FnMut(JobRun) -> F,
    ) -> Result<(), LockError> {
        let _running = RunningGuard::enter(&self);
        let mut after = self.register().await?;
        self.triggers.start_polling()?;
        let first = self
            .schedule
            .next(after)
            .map(|next| self.schedule.date(self.schedule.latest(next, now())));
        self.log
            .scheduled(&self.schedule.to_string(), first.as_deref());
        loop {
            after = self.wait_for_due_time(after, &mut work).await?;
            self.run_due(after, &mut work).await?;
        }
    }

    /// Adds this replica's schedule to the state, and retries after store errors. Returns the time
    /// after which this replica runs due times: its start, or just before a missed due time.
    async fn register(&self) -> Result<u64, LockError> {
        let start = now();
        let add_schedule = |state: &mut State| {
            state.register(&self.schedule, start, era());
            Ok(state.clone())
        };
        let save = async || {
            self.state.read().await?;
            let state = self.change(Purpose::Progress, add_schedule).await?;
            self.state.list().await.map(|()| state)
        };
        let mut has_failed = false;
        let state = loop {
            match save().await {
                Ok(state) => break state,
                Err(error) => {
                    if !has_failed && error.is_transient() && !self.locks.engine.is_closing() {
                        self.log.state_not_saved(&error);
                    }
                    has_failed = true;
                    self.back_off(error).await?;
                }
            }
        };
        // Seed the gauges. A job that has never succeeded counts from the start of its schedule.
        let success = state.success.as_ref();
        let expected_after = match state.pause_at(unix_millis()) {
            Some(_) => start,
            None => success.map_or(0, |run| run.id.seconds()),
        };
        self.expect_success_after(
            expected_after.max(state.active_since()).min(start),
            success.and_then(|run| run.ended),
        );
        self.track_run(state.started);
        if state.next_in_line().is_some() {
            self.triggers.wake.notify_one();
        }
        let missed = state.missed_due_time(&self.schedule, start);
        Ok(missed.map_or(start, |missed| missed - 1))
    }

    /// Sleeps until a due time later than `after` has come. If several have, returns the latest.
    async fn wait_for_due_time<F: Work>(
        &self,
        mut after: u64,
        work: &mut impl FnMut(JobRun) -> F,
    ) -> Result<u64, LockError> {
        let mut next = self.next_due(after);
        let mut registered = era();
        loop {
            if now() + MIN_CLOCK_STEP_SECS < after {
                // Without this reset, the job would sleep until the clock has reached `after`
                // again.
                self.log.clock_was_set_back(after - now());
                self.forget_future_run(after);
                after = now();
                next = self.next_due(after);
                self.expect_success_after(after, None);
            }
            if until(next).is_zero() {
                return Ok(self.schedule.latest(next, now()));
            }
            self.idle(until(next), work).await?;
            // Rewrite the records once in each era, so that they don't expire between rare runs.
            if registered != era() {
                registered = era();
                self.register().await?;
            }
        }
    }

    /// Sleeps for up to `time`. If a trigger ends the sleep, this serves the run that is next in
    /// line, and waits for another replica's outcome no longer than `time`.
    async fn idle<F: Work>(
        &self,
        time: Duration,
        work: &mut impl FnMut(JobRun) -> F,
    ) -> Result<(), LockError> {
        let deadline = Time::after(time);
        let wake = &self.triggers.wake;
        let sleep = self.locks.sleep(time.min(MAX_SLEEP));
        if let Either::Left((slept, _)) = select(pin!(sleep), pin!(wake.notified())).await {
            return slept;
        }
        if let Err(error) = self.serve_next_in_line(deadline, work).await {
            wake.notify_one();
            self.back_off(error).await?;
        }
        Ok(())
    }

    /// Runs the unfinished or triggered run, or waits for its outcome until `deadline`.
    async fn serve_next_in_line<F: Work>(
        &self,
        deadline: Time,
        work: &mut impl FnMut(JobRun) -> F,
    ) -> Result<(), LockError> {
        if !self.state.read().await?.is_job() {
            self.log.state_was_lost();
            return self.register().await.map(drop);
        }
        let take = |state: &mut State| {
            if let (None, Some(trigger)) = (&state.running, &mut state.trigger) {
                trigger.is_taken = true;
            }
            Ok(state.next_in_line().map(|run| run.id))
        };
        let Some(id) = self.change(Purpose::Progress, take).await? else {
            return Ok(());
        };
        let Some(ended) = self.outcome(id, || deadline.remaining(), work).await? else {
            self.triggers.wake.notify_one();
            return Ok(());
        };
        // The replica that has decided the outcome may have crashed before it recorded it.
        self.record_outcome(&ended.run).await
    }

    /// Makes attempts at one due time, until one doesn't fail or none is left.
    async fn run_due<F: Work>(
        &self,
        due: u64,
        work: &mut impl FnMut(JobRun) -> F,
    ) -> Result<(), LockError> {
        let time_left = || until(self.next_due(due));
        for attempt in 1..=self.schedule.attempts {
            let id = RunId::Due { due, attempt };
            let Some(ended) = self.outcome(id, time_left, work).await? else {
                break;
            };
            if ended.ran_here {
                self.keep_listed().await;
            }
            if ended.run.outcome != JobOutcome::Failed || attempt == self.schedule.attempts {
                break;
            }
            let pause = self.schedule.pause_after(due, attempt, ended.ran_here);
            let end = Time::after(pause.min(time_left()));
            while Time::now() < end {
                self.idle(end.remaining(), work).await?;
            }
            if time_left().is_zero() {
                break;
            }
        }
        Ok(())
    }

    /// Returns the outcome of the run `id`, whichever replica has run it. Retries after store
    /// errors.
    ///
    /// Returns `None` if there is no outcome once `time_left` is zero. The replica that runs next
    /// then repeats the run, or reports it as skipped.
    async fn outcome<F: Work>(
        &self,
        id: RunId,
        time_left: impl Fn() -> Duration,
        work: &mut impl FnMut(JobRun) -> F,
    ) -> Result<Option<Ended>, LockError> {
        loop {
            let attempt = Attempt::new(self, id, time_left());
            match attempt.outcome(work).await {
                Ok(run) => {
                    self.update_gauges(&run);
                    let ran_here = attempt.ran_here();
                    return Ok(Some(Ended { run, ran_here }));
                }
                Err(NoOutcome::After(earlier)) => self.finish_first(*earlier, work).await?,
                Err(NoOutcome::Held | NoOutcome::JobIsBusy) => {}
                Err(NoOutcome::Error(error)) => self.back_off(error).await?,
            }
            if time_left().is_zero() {
                return Ok(None);
            }
        }
    }

    /// Makes one call for a run that is next in line, and records its outcome. This replica has
    /// just held the job's lock, so that run isn't in progress under it.
    async fn finish_first<F: Work>(
        &self,
        mut earlier: Run,
        work: &mut impl FnMut(JobRun) -> F,
    ) -> Result<(), LockError> {
        // The run's process may have crashed, and so may one that has taken over.
        let wait = 2 * self.ttl + TAKEOVER_MARGIN;
        let recorded = loop {
            match Attempt::new(self, earlier.id, wait).outcome(work).await {
                Ok(run) => {
                    self.update_gauges(&run);
                    break self.record_outcome(&run).await;
                }
                // A trigger has found an unfinished run.
                Err(NoOutcome::After(first)) => earlier = *first,
                Err(NoOutcome::Held) => break self.abandon_if_blocked(&earlier).await,
                Err(NoOutcome::JobIsBusy) => break Ok(()),
                Err(NoOutcome::Error(error)) => break Err(error),
            }
        };
        match recorded {
            Ok(()) => Ok(()),
            Err(error) => self.back_off(error).await,
        }
    }

    /// Skips a run whose process has lost the job's lock, but goes on renewing the outer one. The
    /// run blocks its thread, so it can't be stopped, and no other replica can take it over.
    async fn abandon_if_blocked(&self, run: &Run) -> Result<(), LockError> {
        let holders = self.locks.status(run.id.key(&self.name)).await?.holders;
        if run.token.is_none() || !holders.iter().any(|holder| holder.token == run.token) {
            return Ok(());
        }
        let skip = |state: &mut State| {
            if state
                .running
                .as_ref()
                .is_some_and(|running| running.token == run.token)
            {
                state.end(&self.schedule, &Run::skipped(run.id, BLOCKED, now()), now());
            }
            Ok(())
        };
        self.change(Purpose::Progress, skip).await
    }

    /// Records an outcome in the state, unless that has it already.
    pub(super) async fn record_outcome(&self, run: &Run) -> Result<(), LockError> {
        let end = |state: &mut State| {
            state.end(&self.schedule, run, now());
            Ok(state.next_in_line().is_some())
        };
        // A skip doesn't wait for the run that is next in line, so this replica looks after that.
        if self.change(Purpose::Progress, end).await? {
            self.triggers.wake.notify_one();
        }
        Ok(())
    }

    /// Puts the job back on the list of jobs, which a store that has lost data may lack.
    async fn keep_listed(&self) {
        if !self.locks.engine.is_closing()
            && let Err(error) = self.state.list().await
        {
            self.log.state_not_saved(&error);
        }
    }

    fn update_gauges(&self, run: &Run) {
        if run.outcome == JobOutcome::Succeeded {
            self.expect_success_after(run.id.seconds(), run.ended);
        } else if run.is_skipped_because(PAUSED) {
            self.expect_success_after(run.id.seconds(), None);
        }
    }

    /// Updates the gauges for the last success and for when the job is overdue. That is the second
    /// due time after `time`: the first has then passed without a success.
    fn expect_success_after(&self, time: u64, last_success: Option<u64>) {
        self.log
            .last_success(last_success, self.schedule.after(time).nth(1));
    }

    /// Sleeps before a retry if `error` is transient, or can be fixed in the store. Returns any
    /// other error.
    async fn back_off(&self, error: LockError) -> Result<(), LockError> {
        let pause = if error.is_transient() || error.is_lost() {
            Duration::from_millis(fastrand::u64(500..1_000))
        } else if let LockError::Store { .. } = error {
            self.log.store_refuses(&error);
            PAUSE_AFTER_REFUSAL
        } else {
            return Err(error);
        };
        self.locks.sleep(pause).await
    }
}
