//! The loop that each replica runs for a job.
//!
//! 1. Register the schedule in the job's state, and check for a missed due time to catch up on. The
//!    runs of all other jobs take priority over this step.
//! 2. Sleep until the next due time. If several due times have passed, run only the latest one.
//! 3. Get the outcome of the first attempt (see `outcome`), unless the next due time arrives first.
//! 4. If the attempt failed and there are attempts left, back off and repeat step 3. Otherwise, go
//!    to step 2.
//!
//! A trigger wakes the replica from the sleep in step 2 or step 4 (see `triggers`). The replica
//! then performs step 3 for the run that is next in line.

use std::convert::Infallible;
use std::ops::Range;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{Either, join, select};

use super::JobRun;
use super::attempt::{Ended, Source};
use super::job::{Job, MAX_SLEEP, Work};
use super::limiter::{Permit, Priority};
use super::run::{JobOutcome, RunId};
use super::running::RunningGuard;
use super::schedule::FailedOn;
use super::state::{State, Wait, era};
use super::status::PATIENCE;
use super::time::{Millis, Seconds};
use crate::LockError;
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::call::Purpose;
use crate::request::Identity;

/// How far the wall clock must jump backwards to be treated as set back. A smaller jump only delays
/// the next run.
const MIN_CLOCK_STEP: Duration = Duration::from_secs(2);

/// The backoff after a permanent store error. It is long, because each retry is logged.
const PAUSE_AFTER_REFUSAL: Duration = Duration::from_secs(10);

/// How long a registration yields to all other steps, in seconds. Without a limit, it would never
/// get a turn under constant overload. Each job picks a random time in this range, so that the jobs
/// don't all register at once.
const REGISTRATION_PATIENCE: Range<u64> = 60..600;

/// How often a replica that runs a job checks that the job is still on the list of jobs.
const LISTING_INTERVAL: Duration = Duration::from_secs(3_600);

impl Job {
    /// Runs the loop until a shutdown, a call to `stop_job`, or an error that would recur on every
    /// run.
    pub(super) async fn run<F: Work>(self, work: impl FnMut(JobRun) -> F) -> Result<(), LockError> {
        let _running = RunningGuard::enter(&self);
        let Err(error) = self.run_due_times(work).await;

        if self.stop.is_stopped() {
            // Limit how long `remove_if_forgotten` can take, so that an outage can't keep the job
            // from stopping. If the removal fails, the job will be reported as overdue.
            let (deadline, removal) =
                (Time::after(2 * PATIENCE), boxed(self.remove_if_forgotten()));
            let _ = self.locks.engine.until(deadline, removal).await;
            self.log.stopped();
        }

        match error {
            LockError::ShuttingDown => Ok(()),
            error => Err(error),
        }
    }

    /// Finishes removing a job on which `forget` was called. A replica that was still scheduling
    /// the job may have restored its state since that call.
    async fn remove_if_forgotten(&self) -> Result<(), LockError> {
        let has_registered = self.state.with_latest(|_| ()).is_some();
        if !has_registered {
            return Ok(());
        }

        // This looks like a read, but it also removes the job. `look` goes through `change`, which
        // calls `State::withdraw` once the job has been stopped.
        if self.look(State::is_forgotten).await? {
            self.locks.publish_removal(&self.name).await;
        }
        Ok(())
    }

    async fn run_due_times<F: Work>(
        &self,
        mut work: impl FnMut(JobRun) -> F,
    ) -> Result<Infallible, LockError> {
        let mut registered = era();
        let mut after = boxed(self.register()).await?;
        self.triggers.start_polling()?;
        self.log_start(after);

        loop {
            after = self
                .wait_for_due_time(after, &mut registered, &mut work)
                .await?;
            self.run_due(after, &mut work).await?;
        }
    }

    /// Adds this replica's schedule to the state, retrying after store errors.
    ///
    /// Returns the time from which to search for the first due time. This is normally the replica's
    /// start time. If there is a missed run to catch up on, it is one second before that run was
    /// due.
    async fn register(&self) -> Result<Seconds, LockError> {
        let start = Seconds::now();
        let mut has_failed = false;
        let missed = loop {
            match self.try_to_register(start).await {
                Ok(missed) => break missed,
                Err(error) => {
                    if !has_failed && error.is_transient() && !self.locks.engine.is_closing() {
                        self.log.state_not_saved(&error);
                    }

                    has_failed = true;
                    self.back_off(error).await?;
                }
            }
        };

        Ok(missed.map_or(start, Seconds::before))
    }

    /// Saves the schedule and adds the job to the list of jobs. Returns the missed due time to
    /// catch up on, if any.
    async fn try_to_register(&self, start: Seconds) -> Result<Option<Seconds>, LockError> {
        let _permit = self.turn_to_register(start).await?;

        // Check that none of the keys to lock is used for a job's state or outcomes. Each run
        // checks this too, but the first run may be a long way off.
        let own_lock = self.own_lock().prepare(Identity::default())?.acquisition;
        let (engine, request) = (&self.locks.engine, &own_lock.request);
        let timeout = request.settings.command_timeout;
        boxed(engine.ensure_not_reserved(request, timeout)).await?;

        // Make `stop_job` wait until the job has been both registered and added to the list of
        // jobs, so that a later `forget` finds the list entry and removes it.
        let _in_flight = self.stop.begin_change();
        self.stop.ensure_not_stopped()?;

        let trigger_poll = self.locks.engine.defaults.trigger_poll;
        let mut was_removed = false;
        let add_schedule = |state: &mut State| {
            self.stop.ensure_not_stopped()?;
            was_removed = state.is_removed();
            if self
                .locks
                .engine
                .jobs
                .has_stopped_one
                .load(Ordering::SeqCst)
            {
                state.retire_if_replaced(&self.schedule, start);
            }

            state.register(&self.schedule, start, era(), trigger_poll);
            state.function = Some(self.function.clone());
            let missed = state.missed_due_time(&self.schedule, start);
            Ok((missed, state.started, state.next_in_line().is_some()))
        };
        let list = async {
            // The limiter needs timings of state writes before it can raise its limit. Adding the
            // job to the list takes only one or two requests, so report it as a state write.
            let begin = Time::now();
            self.list().await?;
            self.limiter.observe(begin.age());
            Ok::<_, LockError>(())
        };

        let (changed, listed) = join(self.change(Purpose::Progress, add_schedule), list).await;
        let (missed, started, has_work) = changed?;
        listed?;

        // List the job again, because the process that removed it may have deleted the entry just
        // after `list` saw it.
        if was_removed {
            boxed(self.list()).await?;
        }

        self.track_run(started, Seconds::now());
        if has_work {
            self.triggers.wake.send();
        }
        Ok(missed)
    }

    /// Waits for a permit to register the job, letting all other steps go first.
    ///
    /// After a few minutes, or at the job's next due time if that is sooner, the registration is
    /// given the priority of a run that is starting.
    async fn turn_to_register(&self, start: Seconds) -> Result<Option<Permit>, LockError> {
        let patience = Duration::from_secs(fastrand::u64(REGISTRATION_PATIENCE));
        let patience = patience.min(self.next_due(start).remaining());
        let permit = self
            .enter_unless_woken(Priority::Registration, patience)
            .await?;
        if permit.is_some() {
            return Ok(permit);
        }

        // Among jobs that have waited equally long, let the registered ones go first, because they
        // can start immediately.
        let priority = Priority::Due {
            last_turn: *self.last_turn.lock(),
            is_foreign: true,
            draw: u32::MAX,
        };
        self.enter_unless_woken(priority, Duration::MAX).await
    }

    /// Logs the schedule with its first due time after `after`, or that the job is paused.
    fn log_start(&self, after: Seconds) {
        let schedule = &self.schedule;
        let current_pause = |state: &State| state.pause_at(Millis::now()).cloned();
        let pause = self.state.with_latest(current_pause).flatten();

        let first = match &pause {
            Some(pause) => pause.until.and_then(|until| schedule.next(until.seconds())),
            None => schedule.next(after),
        };
        let first = first.map(|next| schedule.date(schedule.latest(next, Seconds::now())));
        self.log.scheduled(&schedule.to_string(), first.as_deref());

        if let Some(pause) = pause {
            self.log.starts_paused(&pause.owner);
        }
    }

    /// Sleeps until the first due time after `after`, and returns it. If several due times have
    /// passed, returns the latest.
    ///
    /// `registered` is the 100-day period (see `era`) in which this replica last registered the
    /// job.
    async fn wait_for_due_time<F: Work>(
        &self,
        mut after: Seconds,
        registered: &mut u64,
        work: &mut impl FnMut(JobRun) -> F,
    ) -> Result<Seconds, LockError> {
        let mut next = self.next_due(after);
        loop {
            let now = Seconds::now();
            if now + MIN_CLOCK_STEP < after {
                // The clock was set back, so continue from the current time. Otherwise, the job
                // would sleep until the clock reached `after` again.
                self.log.clock_was_set_back(after.since(now).as_secs());
                self.forget_future_run(after);
                after = now;
                next = self.next_due(after);
            }

            if now >= next {
                return Ok(self.schedule.latest(next, now));
            }

            // Register again every 100 days, so that the job's records don't expire if it rarely
            // runs.
            if *registered != era() {
                *registered = era();
                boxed(self.register()).await?;
            }

            // Refresh the gauges, because a pause can expire without any change to the state.
            self.set_gauges(Wait::None);
            self.idle(next.remaining(), work).await?;
        }
    }

    /// Sleeps for up to `time`. If the job is woken early, for example by a trigger, this handles
    /// any unfinished or triggered run. `time` also limits the wait for another replica's outcome.
    async fn idle<F: Work>(
        &self,
        time: Duration,
        work: &mut impl FnMut(JobRun) -> F,
    ) -> Result<(), LockError> {
        let deadline = Time::after(time);
        let wake = &self.triggers.wake;
        let handled = *self.handled.lock();
        let sleep = self.sleep(time.min(MAX_SLEEP));
        if let Either::Left((slept, _)) = select(pin!(sleep), pin!(wake.after(handled))).await {
            return slept;
        }
        *self.handled.lock() = wake.count();

        if let Err(error) = Box::pin(self.serve_next_in_line(deadline, work)).await {
            // The run may still be waiting, so interrupt the next sleep immediately to try again.
            wake.send();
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
        // Use a function because a closure would have a different type for each job, and `look`
        // would be compiled once for each type.
        fn next_in_line(state: &State) -> Option<RunId> {
            state.next_in_line().map(|run| run.id)
        }

        // The permit covers only the read. The run waits for a permit of its own.
        let permit = self.enter(Priority::Woken, Duration::MAX).await?;
        let next = self.look(next_in_line).await?;
        drop(permit);

        let Some(id) = next else {
            return Ok(());
        };

        let ended = self.outcome(id, || deadline.remaining(), work).await?;
        // Record the outcome in the job's state, in case the other replica saved the outcome but
        // crashed before updating the state.
        if let Some(ended) = ended.filter(|ended| ended.source == Source::Result) {
            return self.record_outcome(&ended.run).await;
        }

        // Wake the loop again if this run is still pending, or if another trigger is queued.
        if self.state.with_latest(next_in_line).flatten().is_some() {
            self.triggers.wake.send();
        }
        Ok(())
    }

    /// Runs the job for one due time, and retries after a failure until no attempts are left.
    async fn run_due<F: Work>(
        &self,
        due: Seconds,
        work: &mut impl FnMut(JobRun) -> F,
    ) -> Result<(), LockError> {
        let next_due = self.next_due(due);
        let time_left = || next_due.remaining();
        for attempt in 1..=self.schedule.attempts {
            let id = RunId::Due { due, attempt };
            let Some(Ended { run, source }) = self.outcome(id, time_left, work).await? else {
                break;
            };

            if source == Source::OwnRun {
                self.keep_listed().await;
            }
            if run.outcome != JobOutcome::Failed || attempt == self.schedule.attempts {
                if source == Source::Result && !self.infer_state(&run) {
                    // Read the job's state to update the gauges and the cache. With an outdated
                    // cache, the write that starts the next run would conflict.
                    self.look_later(id, time_left()).await?;
                }
                break;
            }

            let failed_on = if source == Source::OwnRun {
                FailedOn::ThisReplica
            } else {
                FailedOn::OtherReplica
            };
            let pause = self.schedule.pause_after(due, attempt, failed_on);

            // If the failure was read from the state, part of the backoff has already passed.
            let waited = match run.end() {
                Some(end) if source == Source::State => Millis::now().since(end),
                _ => Duration::ZERO,
            };
            let end = Time::after(pause.saturating_sub(waited).min(time_left()));
            while Time::now() < end {
                self.idle(end.remaining(), work).await?;
            }

            if time_left().is_zero() {
                break;
            }
        }
        Ok(())
    }

    /// Puts the job on the list of jobs.
    pub(super) async fn list(&self) -> Result<(), LockError> {
        self.state.list().await?;
        *self.listed.lock() = Time::now();
        Ok(())
    }

    /// Periodically adds the job to the list of jobs again, in case an operator removed it.
    async fn keep_listed(&self) {
        let is_due = self.listed.lock().age() >= LISTING_INTERVAL;
        if is_due && !self.locks.engine.is_closing() && !self.stop.is_stopped() {
            let _permit = self
                .limiter
                .enter_soon(Priority::Idle, self.look_patience())
                .await;
            if let Err(error) = boxed(self.list()).await {
                self.log.state_not_saved(&error);
            }
        }
    }

    /// Sleeps before a retry after a transient error, a lost lock or a request that the store
    /// rejected. Any other `error` is returned to the caller.
    pub(super) async fn back_off(&self, error: LockError) -> Result<(), LockError> {
        let pause = if error.is_transient() || error.is_lost() {
            Duration::from_millis(fastrand::u64(500..1_000))
        } else if let LockError::Store { .. } = error {
            self.log.store_refuses(&error);
            PAUSE_AFTER_REFUSAL
        } else {
            return Err(error);
        };

        self.sleep(pause).await
    }
}
