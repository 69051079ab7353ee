//! Acquires the locks for one run of a job, calls the job's function, and saves the outcome.
//!
//! Every replica makes the same idempotent call, with the key `<job>@<due>`. The lock on that key
//! is called the *outer lock*. The replica that acquires it does the following:
//!
//! 1. Acquires the job's lock, which the previous run may still hold.
//! 2. Checks the job's state to decide whether the run should start. If so, it records the start in
//!    the state.
//! 3. Calls the job's function. The run fails if it returns an `Err`, panics or reaches `max_hold`.
//! 4. Saves the outcome as the result of the call, and records it in the state.
//!
//! No result is saved after a crash, a lost lock or a shutdown. A waiting replica then acquires the
//! outer lock and starts again from step 1.

use std::future::{pending, poll_fn};
use std::pin::pin;
use std::task::{Context, Poll};
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::{Either, select};
use serde_json::Value;

use super::JobRun;
use super::job::{Job, MAX_SLEEP, Work};
use super::limiter::{Permit, Priority};
use super::run::{JobOutcome, MAX_ERROR_CHARS, Run, RunId, SkipReason};
use super::schedule::FailedOn;
use super::start::{Decision, StartKind};
use super::state::{State, Wait};
use super::time::{Millis, Seconds};
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::base::sync::Mutex;
use crate::call::Purpose;
use crate::call::{Started, finishers};
use crate::events::contained;
use crate::types::options::{Options, Origin};
use crate::types::reserved::RESULT_NAME;
use crate::{Lease, LockError, LockRequest, LostReason, OnLost, Release};

/// The minimum time to wait for a lock. A `wait` of zero would turn off waiting altogether.
const MIN_WAIT: Duration = Duration::from_millis(100);

/// The maximum time for which a finished run delays saving its outcome so that other jobs can start
/// first. If the process crashes during this time, the run is repeated.
pub(super) const MAX_END_DELAY: Duration = Duration::from_secs(1);

/// How long a call waits for the job's lock before it starts acknowledging queued triggers (see
/// `take_triggers`).
const LONG_WAIT: Duration = Duration::from_secs(1);

/// The longest that a standby can take to notice that a lock is free. A run that can't afford this
/// delay waits in the store's queue instead.
const STANDBY_DELAY: Duration = Duration::from_secs(2);

/// The outcome of a run, and how this replica found out about it.
pub(super) struct Ended {
    pub(super) run: Run,
    pub(super) source: Source,
}

/// How this replica found out about an outcome.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    /// This replica ran the job's function and recorded the outcome in the state.
    OwnRun,
    /// The outcome is already in the job's state. This replica either read or inferred that state,
    /// or recorded the outcome itself without running the job's function.
    State,
    /// This replica found the saved result of another replica's call, and hasn't read the state
    /// since.
    Result,
}

/// The reason why a call returned without an outcome.
pub(super) enum NoOutcome {
    /// The given run has to finish first.
    After(Box<Run>),
    /// Another replica holds the outer lock.
    Held,
    /// The wait for the job's lock timed out, but the run may still start later.
    JobIsBusy,
    Error(LockError),
}

impl From<LockError> for NoOutcome {
    fn from(error: LockError) -> NoOutcome {
        NoOutcome::Error(error)
    }
}

/// The progress of a call.
enum Stage {
    /// The call hasn't acquired the outer lock yet.
    Acquiring,
    /// The call is waiting for the job's lock.
    Waiting,
    /// The call holds the job's lock, and is checking the job's state.
    Locked,
    /// The job's function has started. Contains the run and its start time.
    Started(Box<Run>, Time),
}

/// What a call does if another replica holds the outer lock.
#[derive(Clone, Copy)]
enum IfHeld {
    Leave,
    /// Wait in the store's queue. This is used when the other replica's run should already be over.
    Queue,
    /// Wait as a standby, because the other replica's run may take hours.
    StandBy,
}

/// The state of one call.
pub(super) struct RunCall<'a> {
    job: &'a Job,
    id: RunId,
    /// When the call stops waiting for either lock.
    deadline: Time,
    if_held: IfHeld,
    stage: Mutex<Stage>,
    /// The permit for the current step, which is either starting or ending the run.
    permit: Mutex<Permit>,
}

impl RunCall<'_> {
    /// Prepares a call that gives up if another replica holds the outer lock. The call waits up to
    /// `wait` for the job's lock.
    pub(super) fn first(job: &Job, id: RunId, wait: Duration, permit: Permit) -> RunCall<'_> {
        RunCall {
            if_held: IfHeld::Leave,
            permit: Mutex::new(permit),
            ..RunCall::waiting(job, id, wait)
        }
    }

    /// Prepares a call that waits up to `wait` for another replica's run to finish. If that replica
    /// crashes, the call takes over the run.
    pub(super) fn standby(job: &Job, id: RunId, wait: Duration) -> RunCall<'_> {
        let if_held = if job.tolerates_standby(id) {
            IfHeld::StandBy
        } else {
            IfHeld::Queue
        };
        RunCall {
            if_held,
            ..RunCall::waiting(job, id, wait)
        }
    }

    /// Prepares a call that waits up to `wait` for both locks, so that it can take over the run.
    pub(super) fn waiting(job: &Job, id: RunId, wait: Duration) -> RunCall<'_> {
        RunCall {
            job,
            id,
            deadline: Time::after(wait),
            if_held: IfHeld::Queue,
            stage: Mutex::new(Stage::Acquiring),
            permit: Mutex::default(),
        }
    }

    /// Runs the job on this replica, or returns the outcome that another replica saved.
    pub(super) async fn outcome<F: Work>(
        self,
        work: &mut impl FnMut(JobRun) -> F,
    ) -> Result<Ended, NoOutcome> {
        let RunCall { job, id, .. } = self;

        // `decided` is set if this replica produces the outcome instead of finding a saved result.
        // Its value is a guard that delays a shutdown until the job's state is written.
        let mut decided = None;
        let decide = async {
            *self.stage.lock() = Stage::Waiting;

            // Box the run, so that the future stays small for a job that only sleeps or gives up
            // immediately.
            let outcome = Box::pin(self.run_locked(work)).await?;
            decided = Some(job.locks.delay_shutdown());
            Ok::<_, NoOutcome>(self.prepare_to_save(outcome).await)
        };

        let keep = job.schedule.keep(id.time().seconds());
        let request = self.outer_lock().idempotent(keep).name(RESULT_NAME);
        let saved = match select(
            pin!(self.stopped_while_acquiring()),
            pin!(request.run(decide)),
        )
        .await
        {
            Either::Left(_) => Err(LockError::ShuttingDown.into()),
            Either::Right((saved, _)) => saved,
        };

        let run = match saved {
            Ok(saved) => Run::parse_outcome(id, &saved),
            Err(NoOutcome::Error(LockError::Busy { .. })) => return Err(NoOutcome::Held),
            // The store refused to save the outcome, so a placeholder (a tombstone) was saved
            // instead. The placeholder doesn't say how the run ended.
            Err(NoOutcome::Error(LockError::UnreadableResult { .. })) => {
                Run::skipped(id, SkipReason::NotSaved, Seconds::now())
            }
            Err(other) => return Err(other),
        };

        // If another replica produced the outcome, leave it to that replica to update the job's
        // state.
        if decided.is_none() {
            let source = Source::Result;
            return Ok(Ended { run, source });
        }

        if let Err(error) = job.record_outcome(&run).await {
            // Logging is enough, because the next run will record the missing outcome.
            job.log.state_not_saved(&error);
        }

        let source = if self.has_started() {
            Source::OwnRun
        } else {
            Source::State
        };
        Ok(Ended { run, source })
    }

    /// Completes if the job is stopped while the call is still waiting for the outer lock. The
    /// caller then cancels the wait, which could otherwise last as long as another replica's run.
    async fn stopped_while_acquiring(&self) {
        self.job.stop.stopped().await;

        let has_lock = !matches!(*self.stage.lock(), Stage::Acquiring);
        if has_lock {
            pending::<()>().await;
        }
    }

    fn outer_lock(&self) -> LockRequest {
        let RunCall { job, id, .. } = *self;

        // Use `OnLost::Finish` so that losing the outer lock doesn't drop `run_locked`, which stops
        // the job itself and can then report the reason.
        let request = job
            .lock([id.key(&job.name)])
            .with(|options| options.made_by(Origin::JobRun))
            .fencing_token(false)
            .on_lost(OnLost::Finish);
        let wait = self.deadline.remaining().clamp(MIN_WAIT, Options::MAX_WAIT);
        match self.if_held {
            IfHeld::Leave => request.wait(Duration::ZERO).retry(0),
            IfHeld::Queue => request.wait(wait),
            IfHeld::StandBy => request.wait(wait).with(Options::standby),
        }
    }

    /// Returns the request for the job's lock.
    ///
    /// The run always joins the store's queue. If it polled as a standby, a stream of overlapping
    /// shared locks on the job's key could keep it out forever.
    fn inner_lock(&self, wait: Duration) -> LockRequest {
        // Release in the background, so that saving the outcome doesn't wait for the release.
        let request = self.job.own_lock().release(Release::Background);
        request.wait(wait.clamp(MIN_WAIT, Options::MAX_WAIT))
    }

    /// Acquires the job's lock and runs the job, or skips the run. If this returns an `Err`, no
    /// outcome is saved and another replica takes over.
    async fn run_locked<F: Work>(
        &self,
        work: &mut impl FnMut(JobRun) -> F,
    ) -> Result<Run, NoOutcome> {
        let (job, id) = (self.job, self.id);
        let time_to_start = job.last_start(id, StartKind::Repeat).remaining();
        // If it is too late to start the run, even as a repeat after an interruption, skip it
        // without acquiring the job's lock.
        if time_to_start.is_zero() {
            return self.skip_without_lock(SkipReason::TooLate).await;
        }

        let outer = current_lease()?;
        let run = async {
            *self.stage.lock() = Stage::Locked;
            self.start(&outer, &current_lease()?, work).await
        };

        let wait = self.deadline.remaining().min(time_to_start);
        let call = self.inner_lock(wait).run(run);

        let ended = match select(pin!(self.stopped(&outer)), pin!(call)).await {
            Either::Left(_) => Err(interruption(&outer).into()),
            Either::Right((ended, _)) => ended,
        };

        let Err(NoOutcome::Error(error)) = &ended else {
            return ended;
        };
        match error {
            LockError::Busy { .. } => self.skip_without_lock(SkipReason::LockHeld).await,
            LockError::Lost { reason, .. } if *reason == LostReason::HeldTooLong => {
                let failure = Err("it was stopped after `max_hold`".to_owned());
                self.ended(failure).map_or(ended, Ok)
            }
            LockError::Lost { reason, .. }
                if *reason == LostReason::Revoked && job.is_stale(id, Seconds::now()) =>
            {
                // Older versions of `revoke` don't set `is_revoked` in the job's state, so handle
                // the revocation here too. Record the skip right away, because saving the outcome
                // may fail if the outer lock was revoked.
                let skip = Run::skipped(id, SkipReason::Revoked, Seconds::now());
                let _ = job.record_outcome(&skip).await;
                Ok(skip)
            }
            _ => ended,
        }
    }

    /// Returns the outcome of a run that couldn't acquire the job's lock in time. Fails with
    /// `JobIsBusy` if the run may still start later.
    async fn skip_without_lock(&self, reason: SkipReason) -> Result<Run, NoOutcome> {
        let job = self.job;
        let skip = |state: &State| job.outcome_without_start(state, self.id, reason, Millis::now());
        boxed(job.look(skip)).await?.ok_or(NoOutcome::JobIsBusy)
    }

    /// Completes when the wait for the job's lock, or the run that follows, should be cancelled.
    /// `outer` is the lease on the outer lock.
    ///
    /// The wait is cancelled when the job is stopped or `outer` signals that work should stop. Once
    /// the job's lock is acquired, only the loss of the outer lock can complete this future.
    async fn stopped(&self, outer: &Lease) {
        // A shutdown doesn't cancel the waits of a call that already holds a lock. This call holds
        // the outer lock, so it has to watch for the shutdown and cancel its wait for the job's
        // lock itself.
        let (stopping, stopped) = (outer.stopping(), self.job.stop.stopped());
        select(
            select(pin!(stopping), pin!(stopped)),
            pin!(self.take_triggers()),
        )
        .await;
        if self.is_waiting() {
            return;
        }

        // A run that has already started is allowed to continue until the shutdown's deadline.
        if self.job.on_lost == OnLost::Finish {
            pending::<()>().await;
        }
        outer.lost().await;
    }

    /// Acknowledges queued triggers while the call is waiting for the job's lock. Setting
    /// `is_taken` tells the sender that a replica has seen its trigger.
    ///
    /// Also updates the gauges to reflect the wait. Never returns.
    async fn take_triggers(&self) {
        let job = self.job;
        let take = |state: &mut State| {
            state.trigger.iter_mut().for_each(|run| run.is_taken = true);
            Ok(())
        };
        if job.locks.sleep(LONG_WAIT).await.is_ok() {
            while self.is_waiting() {
                let handled = job.triggers.wake.count();
                let _ = boxed(job.change(Purpose::Progress, take)).await;
                job.set_gauges(Wait::ForLock);
                job.triggers.wake.after(handled).await;
            }
        }

        pending::<()>().await;
    }

    /// Starts the run if the job's state allows it. `lease` is the lease on the job's lock.
    async fn start<F: Work>(
        &self,
        outer: &Lease,
        lease: &Lease,
        work: &mut impl FnMut(JobRun) -> F,
    ) -> Result<Run, NoOutcome> {
        let (job, start) = (self.job, Millis::now());
        let overrun = job.overrun_time(self.id, start.seconds());
        let run = Run {
            owner: Some(job.locks.engine.owner.clone()),
            token: Some(outer.token().to_owned()),
            start: Some(start),
            overrun: Some(overrun),
            ..Run::new(self.id, JobOutcome::Running)
        };

        match boxed(self.record_start(&run, lease)).await? {
            Decision::Start => {}
            Decision::Ended(outcome) => return Ok(outcome),
            Decision::After(earlier) => return Err(NoOutcome::After(Box::new(earlier))),
        }

        // The requests may have outlasted the lease.
        lease.ensure_held()?;

        // Return the permit before the job's function runs. It is only needed for the store
        // requests that start or end a run.
        self.replace_permit(Permit::default());
        let _running = job.log.started(&job.describe(self.id), overrun.0);
        let started = Time::now();
        *self.stage.lock() = Stage::Started(Box::new(run), started);

        let limits = async {
            let warning = self.warn_at(overrun, started);
            select(pin!(warning), pin!(held_too_long(lease))).await;
        };
        let ended = match select(pin!(self.call(lease, work)), pin!(limits)).await {
            // If the function returns an `Err` after the lease has told it to stop, treat the run
            // as interrupted rather than failed.
            Either::Left((result, _)) if result.is_ok() || !lease.is_stopping() => {
                self.ended(result)
            }
            // If the run reached `max_hold`, `run_locked` turns this interruption into a failure.
            _ => None,
        };
        ended.ok_or_else(|| interruption(lease).into())
    }

    /// Decides from the state whether `run` starts, and records the start. This is separate from
    /// the generic [`start`](Self::start) so that it is compiled once for all jobs.
    async fn record_start(&self, run: &Run, lease: &Lease) -> Result<Decision, LockError> {
        let job = self.job;
        let decide = |state: &mut State| {
            // With `OnLost::Finish`, this code keeps running after the lock is lost. Check the
            // lease, because another replica may have taken over.
            lease.ensure_held()?;

            // If the store has already recorded this start, the run is in progress and may continue
            // even if the job was stopped.
            if state.running.as_ref() != Some(run) {
                job.stop.ensure_not_stopped()?;
            }
            Ok(job.decide(state, run, Millis::now()))
        };
        job.change(Purpose::Start, decide).await
    }

    /// Calls the job's function, and converts any panic into an error.
    async fn call<F: Work>(
        &self,
        lease: &Lease,
        work: &mut impl FnMut(JobRun) -> F,
    ) -> Result<(), String> {
        let run = JobRun {
            due: UNIX_EPOCH + Duration::from_millis(self.id.due().0),
            attempt: self.id.attempt(),
            is_triggered: self.id.is_trigger(),
            lease: lease.clone(),
        };
        // Call `work` inside the future, so that `contained` also catches a panic in `work` itself.
        let mut work = pin!(async { work(run).await });

        // No caller can cancel a job, so poll it as a finisher (a future that keeps running if its
        // caller goes away). Locked functions inside the job can then run to completion even if
        // they borrow their arguments.
        let finisher = Started::default();
        let mut poll = |cx: &mut Context<'_>| {
            contained(|| finishers::poll_in(&finisher, || work.as_mut().poll(cx)))
                .unwrap_or_else(|panic| Poll::Ready(Err(format!("panicked: {panic}"))))
        };

        let job = self.job;
        let span = job
            .log
            .span(job.traced_as, &job.name, &job.describe(self.id));
        let result = poll_fn(|cx| span.in_scope(|| poll(cx))).await;
        if result.is_ok() {
            span.succeed();
        }
        result
    }

    /// Warns once if the run is still in progress at `time`. Never returns.
    async fn warn_at(&self, time: Seconds, started: Time) {
        let engine = &self.job.locks.engine;
        while !time.remaining().is_zero() {
            let wake = Time::after(time.remaining().min(MAX_SLEEP));
            if engine.until(wake, pending::<()>()).await.is_err() {
                pending::<()>().await;
            }
        }

        let run = self.job.describe(self.id);
        self.job.log.overrun(&run, started.age());
        pending::<()>().await;
    }

    /// Returns the outcome of the job's function, or `None` if this replica hasn't started it.
    fn ended(&self, result: Result<(), String>) -> Option<Run> {
        let Stage::Started(run, start) = &*self.stage.lock() else {
            return None;
        };
        let outcome = match result {
            Ok(()) => JobOutcome::Succeeded,
            Err(_) => JobOutcome::Failed,
        };

        Some(Run {
            ended: Some(Seconds::now()),
            took: Some(start.age()),
            error: result.err(),
            ..run.with_outcome(outcome)
        })
    }

    /// Reports a finished run and waits for a permit to save its outcome. Returns the outcome as
    /// JSON.
    async fn prepare_to_save(&self, outcome: Run) -> Value {
        let job = self.job;
        if self.has_started() && outcome.has_finished() {
            job.report(&outcome);
            let delay = MAX_END_DELAY.min(self.deadline.remaining() / 4);
            self.replace_permit(job.limiter.enter_soon(Priority::End, delay).await);
        }

        // Truncate the saved error. The full message has already been logged.
        let error = outcome.error.as_ref();
        let error = error.map(|error| error.chars().take(MAX_ERROR_CHARS).collect());
        let saved = serde_json::to_value(Run { error, ..outcome });
        debug_assert!(saved.is_ok(), "a run is a map with text keys");
        saved.unwrap_or_default()
    }

    fn replace_permit(&self, new: Permit) {
        // Dropping a permit wakes another job, which mustn't happen under this mutex.
        let _old = std::mem::replace(&mut *self.permit.lock(), new);
    }

    fn is_waiting(&self) -> bool {
        matches!(*self.stage.lock(), Stage::Waiting)
    }

    fn has_started(&self) -> bool {
        matches!(*self.stage.lock(), Stage::Started(..))
    }
}

impl Job {
    /// Returns whether this replica can afford to wait for the run `id` as a standby, which may
    /// take up to [`STANDBY_DELAY`] to notice that the lock is free.
    fn tolerates_standby(&self, id: RunId) -> bool {
        let RunId::Due { due, attempt } = id else {
            return true;
        };

        // After a failed attempt, the other replicas should be the first to retry. If the backoff
        // is short, the replica that failed could retry before a standby notices the failure.
        let pause = self
            .schedule
            .pause_after(due, attempt, FailedOn::ThisReplica);
        let has_quick_retry = attempt < self.schedule.attempts && pause < STANDBY_DELAY;

        let time_to_start = self.last_start(id, StartKind::First).since(due);
        time_to_start > STANDBY_DELAY && !has_quick_retry
    }
}

/// Completes when the run reaches `max_hold`. This stops the run even with `OnLost::Finish`.
async fn held_too_long(lease: &Lease) {
    if lease.lost().await != LostReason::HeldTooLong {
        pending::<()>().await;
    }
}

/// Returns the lease of the innermost lock.
fn current_lease() -> Result<Lease, LockError> {
    let lease = Lease::current();
    debug_assert!(lease.is_some(), "all callers run under a lock");
    lease.ok_or(LockError::ShuttingDown)
}

/// Returns the error for a `lease` that is stopping: `Lost` if the lock is no longer held, and
/// `ShuttingDown` otherwise.
fn interruption(lease: &Lease) -> LockError {
    lease.ensure_held().err().unwrap_or(LockError::ShuttingDown)
}
