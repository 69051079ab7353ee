//! Gets the outcome of a run, whether it runs on this replica or on another one.
//!
//! 1. Wait for a permit (see `limiter`). If it becomes too late to start in the meantime, no
//!    request is sent. The next run that starts reports this one as skipped.
//! 2. Make the idempotent call for the run (see `attempt`). If another run has to finish first,
//!    make the call for that run, and then return to this one.
//! 3. If another replica is handling the run, give up the call and read the outcome a little later.
//!    Most runs have finished by then, so each additional replica costs two requests. The state is
//!    read only if it can't be inferred from the outcome. Jobs with long runs skip this step.
//! 4. If the run hasn't finished, make the call again and wait for its lock as a standby. If the
//!    other replica crashes, this call takes over the run.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};

use super::JobRun;
use super::attempt::{Ended, MAX_END_DELAY, NoOutcome, RunCall, Source};
use super::job::{Job, Work};
use super::limiter::{Permit, Priority};
use super::run::{Run, RunId, SkipReason};
use super::schedule::FailedOn;
use super::start::StartKind;
use super::state::{State, Wait};
use super::time::{Millis, Seconds};
use super::value::SharedValue;
use crate::LockError;
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::call::Purpose;

/// The maximum delay before a replica first checks on another replica's run. If a shutdown
/// interrupts the run during this delay, the run isn't taken over until that check.
const MAX_LOOK_DELAY: Duration = Duration::from_secs(5);

/// The time allowed for the store requests that are needed to take over another replica's run.
const TAKEOVER_MARGIN: Duration = Duration::from_secs(5);

impl Job {
    /// Returns the outcome of the run `id`. Retries after store errors.
    ///
    /// Returns `None` if `time_left` reaches zero before there is an outcome. The next replica to
    /// run the job then repeats this run, or reports it as skipped.
    pub(super) async fn outcome<F: Work>(
        &self,
        id: RunId,
        time_left: impl Fn() -> Duration,
        work: &mut impl FnMut(JobRun) -> F,
    ) -> Result<Option<Ended>, LockError> {
        let mut is_elsewhere = false;
        loop {
            let attempt = if is_elsewhere {
                RunCall::standby(self, id, time_left())
            } else if let Some(permit) = self.turn_to_start(id, time_left()).await? {
                RunCall::first(self, id, time_left(), permit)
            } else {
                return Ok(None);
            };

            let outcome = Box::pin(attempt.outcome(work)).await;
            self.count_turn(id, &outcome);

            match outcome {
                Ok(ended) => return Ok(Some(ended)),
                Err(NoOutcome::After(earlier)) => {
                    Box::pin(self.finish_first(*earlier, work)).await?;
                }
                Err(NoOutcome::Held) if !is_elsewhere => {
                    if self.last_run_time() < MAX_LOOK_DELAY
                        && let Some(run) = self.look_later(id, time_left()).await?
                    {
                        let source = Source::State;
                        return Ok(Some(Ended { run, source }));
                    }

                    is_elsewhere = true;
                    self.set_gauges(Wait::ForLock);
                }
                Err(NoOutcome::Held | NoOutcome::JobIsBusy) => {}
                Err(NoOutcome::Error(error)) => {
                    // Wait for a permit again, because all jobs retry at the same time after an
                    // outage.
                    is_elsewhere = false;
                    self.back_off(error).await?;
                }
            }

            if time_left().is_zero() {
                // If another replica is handling this run, make sure that the run appears in our
                // cached state. The next run needs to know whether this run is still in progress,
                // so that it can wait as a standby.
                let knows_run = self.state.with_latest(|state| state.find(id).is_some());
                if is_elsewhere && knows_run != Some(true) {
                    let _ = boxed(self.refresh_state()).await;
                }
                return Ok(None);
            }
        }
    }

    /// Waits for the permit to start a run. Returns `None` if there is none within `time`.
    async fn turn_to_start(&self, id: RunId, time: Duration) -> Result<Option<Permit>, LockError> {
        if id.is_trigger() {
            return self.enter(Priority::Urgent, time).await;
        }

        let deadline = Time::after(time);
        let is_own = |state: &State| {
            let owner = state.last.as_ref().and_then(|run| run.owner.as_ref());
            owner == Some(&self.locks.engine.owner)
        };
        let priority = Priority::Due {
            last_turn: *self.last_turn.lock(),
            is_foreign: self.state.with_latest(is_own) != Some(true),
            draw: fastrand::u32(..),
        };

        let in_time = self.last_start(id, StartKind::First).remaining().min(time);
        let mut permit = None;
        if !in_time.is_zero() {
            permit = self.enter_unless_woken(priority, in_time).await?;
            if permit.is_none() {
                self.limiter.warn_of_overload(&self.log);
            }
        }

        if permit.is_some() {
            return Ok(permit);
        }

        // It is too late to start, so the permit is only needed to record a skip. If no permit is
        // available before the next due time, the next run records the skip.
        self.enter_when_idle(self.look_patience(), deadline).await
    }

    /// Records that this job has had its turn, so that other jobs go first at the next due time.
    ///
    /// The turn isn't recorded if the job couldn't use it. On a slow store, the jobs at the back of
    /// the queue receive their permits too late to start. Recording those turns would leave the
    /// same jobs at the back in every period.
    fn count_turn(&self, id: RunId, outcome: &Result<Ended, NoOutcome>) {
        let was_in_time = match outcome {
            Ok(ended) => ended.run.skip_reason() != Some(SkipReason::TooLate),
            Err(NoOutcome::Held | NoOutcome::After(_)) => true,
            Err(NoOutcome::JobIsBusy) => false,
            // A permanent error uses up the job's turn, because going earlier wouldn't have helped.
            Err(NoOutcome::Error(error)) => !error.is_transient(),
        };

        if was_in_time && let Some(due) = id.due_time() {
            *self.last_turn.lock() = due;
        }
    }

    /// Waits for a permit. If an announcement wakes the job in the meantime, the priority is
    /// raised, because a triggered run may be waiting for this step to finish.
    pub(super) async fn enter_unless_woken(
        &self,
        priority: Priority,
        time: Duration,
    ) -> Result<Option<Permit>, LockError> {
        let (deadline, wake) = (Time::after(time), &self.triggers.wake);
        let handled = *self.handled.lock();
        match select(pin!(self.enter(priority, time)), pin!(wake.after(handled))).await {
            Either::Left((entered, _)) => return entered,
            Either::Right(_) => {}
        }

        self.enter(Priority::Woken, deadline.remaining()).await
    }

    /// Waits for a permit, letting runs that are starting or ending go first. Raises the priority
    /// to `Urgent` after `patience`. Returns `None` if `deadline` passes first.
    async fn enter_when_idle(
        &self,
        patience: Duration,
        deadline: Time,
    ) -> Result<Option<Permit>, LockError> {
        let mut permit = None;
        for priority in [Priority::Idle, Priority::Urgent] {
            let time = deadline.remaining().min(patience);
            if permit.is_none() && !time.is_zero() {
                permit = self.enter_unless_woken(priority, time).await?;
            }
        }
        Ok(permit)
    }

    /// Returns how long a low-priority step, such as checking on another replica's run, lets other
    /// steps go first. The delay is acceptable even if that replica has crashed, because its lease
    /// takes about as long to expire.
    pub(super) fn look_patience(&self) -> Duration {
        self.ttl.max(MAX_LOOK_DELAY)
    }

    /// Waits until another replica's run has probably finished, and returns its outcome if there is
    /// one. Gives up after `time`.
    pub(super) async fn look_later(
        &self,
        id: RunId,
        time: Duration,
    ) -> Result<Option<Run>, LockError> {
        let (deadline, wake) = (Time::after(time), &self.triggers.wake);
        let handled = *self.handled.lock();
        let sleep = self.sleep(self.look_delay(id).min(time / 2));
        match select(pin!(sleep), pin!(wake.after(handled))).await {
            Either::Left((slept, _)) => slept?,
            Either::Right(_) => {}
        }

        // Limit the wait for a permit, to leave time for taking over the run.
        let patience = (self.last_start(id, StartKind::Repeat).remaining() / 2)
            .clamp(MAX_LOOK_DELAY, self.look_patience());
        let Some(_permit) = self.enter_when_idle(patience, deadline).await? else {
            return Ok(None);
        };

        if let Some(run) = boxed(self.read_outcome(id)).await
            && self.infer_state(&run)
        {
            return Ok(Some(run));
        }

        let outcome = |state: &State| {
            // The trigger's announcement may not have reached this replica yet.
            if state.trigger.is_some() {
                wake.send();
            }
            state.find(id).filter(|run| run.is_over()).cloned()
        };

        // Ignore errors. Without an outcome, the replica falls back to waiting for the run's outer
        // lock, and finds the outcome that way.
        Ok(boxed(self.look(outcome)).await.ok().flatten())
    }

    /// Reads a run's saved outcome, so that the job's state can be inferred from it. Returns `None`
    /// without sending a request if the state would have to be read anyway.
    async fn read_outcome(&self, id: RunId) -> Option<Run> {
        let may_infer = |state: &State| state.may_infer(&self.schedule, id, Millis::now());
        if !self.state.with_latest(may_infer)? {
            return None;
        }

        let saved = SharedValue::new(&self.locks, &id.key(&self.name), Duration::ZERO).ok()?;
        Some(Run::parse_outcome(id, &saved.read().await.ok()?.value))
    }

    /// Updates the cached state and the gauges from another replica's run. Returns `false` if the
    /// state has to be read instead.
    pub(super) fn infer_state(&self, run: &Run) -> bool {
        let is_inferred = self.state.infer(&self.schedule, run);
        if is_inferred {
            self.set_gauges(Wait::None);
        }
        is_inferred
    }

    async fn refresh_state(&self) -> Result<(), LockError> {
        self.look(|_| ()).await
    }

    /// Returns how long the job's last run took, as far as this replica knows.
    fn last_run_time(&self) -> Duration {
        let took = |state: &State| state.last.as_ref()?.took;
        self.state.with_latest(took).flatten().unwrap_or_default()
    }

    /// Estimates how long another replica needs to finish a run and record its outcome.
    fn look_delay(&self, id: RunId) -> Duration {
        let mut delay = self.last_run_time().min(MAX_LOOK_DELAY) * 5 / 4 + MAX_END_DELAY * 3 / 2;

        // If the other replica's attempt fails, this replica should be the first to retry. To
        // notice a failure in time, wait no longer than this replica's backoff.
        if let Some(due) = id.due_time()
            && id.attempt() < self.schedule.attempts
        {
            let pause = self
                .schedule
                .pause_after(due, id.attempt(), FailedOn::OtherReplica);
            delay = delay.min(pause);
        }

        // Wait no longer than a crashed replica's lease would take to expire, and leave enough time
        // to take over the run.
        let time_to_start = self.last_start(id, StartKind::Repeat).remaining();
        delay
            .min(MAX_LOOK_DELAY)
            .min(self.ttl)
            .min(time_to_start / 2)
    }

    /// Finishes the run `earlier` and records its outcome, so that this replica's own run can
    /// start. This replica held the job's lock a moment ago, so no other replica is running
    /// `earlier`.
    async fn finish_first<F: Work>(
        &self,
        mut earlier: Run,
        work: &mut impl FnMut(JobRun) -> F,
    ) -> Result<(), LockError> {
        // Allow for two leases to expire, because both the run's process and a process that took
        // over may have crashed.
        let wait = 2 * self.ttl + TAKEOVER_MARGIN;
        let recorded = loop {
            match RunCall::waiting(self, earlier.id, wait).outcome(work).await {
                Ok(ended) => break self.record_outcome(&ended.run).await,
                // An even earlier run has to finish before `earlier` can start.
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

    /// Records a run as skipped if its process has lost the job's lock but is still renewing the
    /// outer lock. Such a run is blocking its thread, so it can't be stopped or taken over.
    async fn abandon_if_blocked(&self, run: &Run) -> Result<(), LockError> {
        let holders = self.locks.status(run.id.key(&self.name)).await?.holders;
        // Check that the outer lock is still held by the process that started the run. Only the
        // token distinguishes that process from one that has taken over.
        if run.token.is_none() || !holders.iter().any(|holder| holder.token == run.token) {
            return Ok(());
        }

        let skip = |state: &mut State| {
            let running = state.running.as_ref();
            if running.is_some_and(|running| running.token == run.token) {
                let now = Seconds::now();
                state.end(
                    &self.schedule,
                    &Run::skipped(run.id, SkipReason::Blocked, now),
                    now,
                );
            }
            Ok(())
        };
        self.change(Purpose::Progress, skip).await
    }

    /// Records an outcome in the job's state, unless it is already recorded.
    pub(super) async fn record_outcome(&self, run: &Run) -> Result<(), LockError> {
        let end = |state: &mut State| {
            state.end(&self.schedule, run, Seconds::now());
            Ok(state.next_in_line().is_some())
        };

        // A run can be skipped while an unfinished or triggered run is still waiting. If there is
        // such a run, wake this replica's loop to handle it.
        if self.change(Purpose::Progress, end).await? {
            self.triggers.wake.send();
        }
        Ok(())
    }
}
