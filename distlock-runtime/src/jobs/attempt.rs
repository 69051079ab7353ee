//! One replica's call for one run. One replica runs it, and the others wait for its outcome.
//!
//! All replicas make the same idempotent call, with the key `<job>@<due>`. The replica that gets
//! this outer lock:
//!
//! 1. Takes the job's lock, which the previous run may still hold.
//! 2. Reads the job's state, and decides whether the run starts. If it does, the state says so.
//! 3. Runs the job's function. An `Err`, a panic and the end of `max_hold` are a failure.
//! 4. Saves the outcome as the result of the call.
//!
//! After a crash, a lost lock or a shutdown there is no result. The outer lock then goes to a
//! waiting replica, which takes over at step 1.

use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::{Either, select};

use super::record::RESULT_NAME;
use super::run::{JobOutcome, MAX_ERROR_CHARS, REVOKED, Run, RunId};
use super::start::Decision;
use super::{Job, JobRun, MAX_SLEEP, Work, now, until};
use crate::call::Purpose;
use crate::clock::{Time, unix_millis};
use crate::events::contained;
use crate::options::Options;
use crate::{Lease, LockError, LostReason, OnLost, Release};

/// The shortest wait for a lock. With zero, a call wouldn't wait at all.
const MIN_WAIT: Duration = Duration::from_millis(100);

/// The reason why a call has ended without an outcome.
pub(super) enum NoOutcome {
    /// This other run has to end first.
    After(Box<Run>),
    /// Another replica held the outer lock until the end of the wait.
    Held,
    /// The job's lock was held until the end of the wait, and the run may still start later.
    JobIsBusy,
    Error(LockError),
}

impl From<LockError> for NoOutcome {
    fn from(error: LockError) -> NoOutcome {
        match error {
            LockError::Busy { .. } => NoOutcome::Held,
            error => NoOutcome::Error(error),
        }
    }
}

/// The state of one call.
pub(super) struct Attempt<'a> {
    job: &'a Job,
    id: RunId,
    /// When the waits for the locks end.
    deadline: Time,
    /// The run and its start, once this replica has started the job's function.
    started: OnceLock<(Run, Time)>,
}

impl Attempt<'_> {
    /// Prepares a call that waits for its locks for `wait`.
    pub(super) fn new(job: &Job, id: RunId, wait: Duration) -> Attempt<'_> {
        Attempt {
            job,
            id,
            deadline: Time::after(wait),
            started: OnceLock::new(),
        }
    }

    pub(super) fn ran_here(&self) -> bool {
        self.started.get().is_some()
    }

    /// Runs the job here, or waits for the outcome of another replica. If this replica has decided
    /// the outcome, it records that in the job's state.
    pub(super) async fn outcome<F: Work>(
        &self,
        work: &mut impl FnMut(JobRun) -> F,
    ) -> Result<Run, NoOutcome> {
        let Attempt { job, id, .. } = *self;
        // Set if this replica has decided the outcome. The value delays a shutdown until the state
        // is written.
        let decided = OnceLock::new();
        let decide = async {
            let outcome = self.run_locked(work).await?;
            decided.get_or_init(|| job.locks.delay_shutdown());
            if self.ran_here() && outcome.has_finished() {
                job.report(&outcome);
            }
            // The log has the whole error.
            let error = outcome
                .error
                .map(|error| error.chars().take(MAX_ERROR_CHARS).collect());
            Ok::<_, NoOutcome>(Run { error, ..outcome }.to_json())
        };
        // `run_locked` stops the job if the outer lock is lost, so that it can tell why.
        let request = job
            .lock([id.key(&job.name)])
            .with(Options::quiet)
            .fencing_token(false)
            .on_lost(OnLost::Finish)
            .wait(self.deadline.remaining().clamp(MIN_WAIT, Options::MAX_WAIT))
            .idempotent(job.schedule.keep(id.seconds()))
            .name(RESULT_NAME);
        let outcome = match request.run(decide).await {
            Ok(saved) => Run::parse_outcome(id, &saved),
            // The store has refused to save the outcome, and keeps a tombstone in its place.
            Err(NoOutcome::Error(LockError::UnreadableResult { .. })) => {
                Run::skipped(id, "the store has refused to save its outcome", now())
            }
            Err(other) => return Err(other),
        };
        if decided.get().is_some()
            && let Err(error) = job.record_outcome(&outcome).await
        {
            // The next run makes up for it.
            job.log.state_not_saved(&error);
        }
        Ok(outcome)
    }

    /// Takes the job's lock and runs the job, or skips it. An `Err` saves no outcome, so another
    /// replica takes over.
    async fn run_locked<F: Work>(
        &self,
        work: &mut impl FnMut(JobRun) -> F,
    ) -> Result<Run, NoOutcome> {
        let outer = current_lease()?;
        let has_lock = AtomicBool::new(false);
        let run = async {
            has_lock.store(true, Ordering::Relaxed);
            self.start(&outer, &current_lease()?, work).await
        };
        let wait = self
            .deadline
            .remaining()
            .min(self.job.time_to_start(self.id));
        // The outcome is saved without waiting for this release.
        let request = self.job.own_lock().release(Release::Background);
        let call = request
            .wait(wait.clamp(MIN_WAIT, Options::MAX_WAIT))
            .run(run);
        let stopped = async {
            // A shutdown lets a holder wait for further locks, so end the wait for the job's lock
            // here. A run that has begun may go on until the deadline of the shutdown.
            outer.stopping().await;
            if has_lock.load(Ordering::Relaxed) {
                if self.job.on_lost == OnLost::Finish {
                    pending::<()>().await;
                }
                outer.lost().await;
            }
        };
        let ended = match select(pin!(stopped), pin!(call)).await {
            Either::Left(_) => Err(interruption(&outer).into()),
            Either::Right((ended, _)) => ended,
        };
        match ended {
            Err(NoOutcome::Held) => {
                let state = self.job.state.read().await?;
                let skip = self.job.skip_without_lock(&state, self.id);
                skip.ok_or(NoOutcome::JobIsBusy)
            }
            Err(NoOutcome::Error(LockError::Lost { reason, .. }))
                if self.ran_here() && reason == LostReason::HeldTooLong =>
            {
                Ok(self.ended(Err("it was stopped after `max_hold`".to_owned())))
            }
            Err(NoOutcome::Error(LockError::Lost { reason, .. }))
                if reason == LostReason::Revoked && self.job.is_stale(self.id) =>
            {
                // `revoke` also marks the run in the state, but an older version doesn't. If the
                // outer lock was revoked, the outcome may not be saved, so record the skip first.
                let skip = Run::skipped(self.id, REVOKED, now());
                let _ = self.job.record_outcome(&skip).await;
                Ok(skip)
            }
            ended => ended,
        }
    }

    /// Starts the run if the job's state allows it. `lease` is that of the job's lock.
    async fn start<F: Work>(
        &self,
        outer: &Lease,
        lease: &Lease,
        work: &mut impl FnMut(JobRun) -> F,
    ) -> Result<Run, NoOutcome> {
        let job = self.job;
        job.state.read().await?;
        let run = Run {
            owner: Some(job.locks.engine.owner.to_string()),
            token: Some(outer.token().to_owned()),
            start: Some(unix_millis()),
            overrun: Some(job.overrun_time(self.id)),
            ..Run::new(self.id, JobOutcome::Running)
        };
        let decide = |state: &mut _| {
            // `OnLost::Finish` doesn't cancel this, and another replica may have taken over.
            lease.ensure_held()?;
            Ok(job.decide(state, &run))
        };
        match job.change(Purpose::Start, decide).await? {
            Decision::Start => {}
            Decision::Ended(outcome) => return Ok(outcome),
            Decision::After(earlier) => return Err(NoOutcome::After(Box::new(earlier))),
        }
        // The requests may have outlasted the lease.
        lease.ensure_held()?;
        let overrun = run.overrun.unwrap_or(u64::MAX);
        let _running = job.log.started(&job.describe(self.id), overrun);
        self.started.get_or_init(|| (run, Time::now()));
        let limits = async {
            select(pin!(self.warn_at(overrun)), pin!(held_too_long(lease))).await;
        };
        match select(pin!(self.call(lease, work)), pin!(limits)).await {
            Either::Left((Ok(()), _)) => Ok(self.ended(Ok(()))),
            Either::Left((failure, _)) if !lease.is_stopping() => Ok(self.ended(failure)),
            // An `Err` while the lease is stopping is an interruption, and not a failed attempt.
            // `run_locked` turns the end of `max_hold` into a failure.
            _ => Err(interruption(lease).into()),
        }
    }

    /// Calls the job's function, and converts its panic into an error.
    async fn call<F: Work>(
        &self,
        lease: &Lease,
        work: &mut impl FnMut(JobRun) -> F,
    ) -> Result<(), String> {
        let run = JobRun {
            due: UNIX_EPOCH + Duration::from_millis(self.id.millis()),
            attempt: self.id.attempt(),
            is_triggered: self.id.is_trigger(),
            lease: lease.clone(),
        };
        // Call `work` inside the future, so that `contained` also catches a panic of that call.
        let mut work = pin!(async { work(run).await });
        poll_fn(|cx| {
            contained(|| work.as_mut().poll(cx))
                .unwrap_or_else(|panic| Poll::Ready(Err(format!("panicked: {panic}"))))
        })
        .await
    }

    /// Warns once if the run is still in progress at `time`. Never returns.
    async fn warn_at(&self, time: u64) {
        let engine = &self.job.locks.engine;
        while !until(time).is_zero() {
            let wake = Time::after(until(time).min(MAX_SLEEP));
            if engine.until(wake, pending::<()>()).await.is_err() {
                pending::<()>().await;
            }
        }
        let running_for = self.started.get().map(|(_, start)| start.age());
        let run = self.job.describe(self.id);
        self.job.log.overrun(&run, running_for.unwrap_or_default());
        pending::<()>().await;
    }

    /// Returns the outcome of the run that this replica has started.
    fn ended(&self, result: Result<(), String>) -> Run {
        let outcome = match result {
            Ok(()) => JobOutcome::Succeeded,
            Err(_) => JobOutcome::Failed,
        };
        let started = self.started.get();
        debug_assert!(started.is_some(), "only a run that has started can end");
        Run {
            ended: Some(now()),
            took: started.and_then(|(_, start)| start.age().as_millis().try_into().ok()),
            error: result.err(),
            ..started.map_or(Run::new(self.id, outcome), |(run, _)| {
                run.clone().with_outcome(outcome)
            })
        }
    }
}

/// Waits for the end of `max_hold`, which also stops a job with `OnLost::Finish`.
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

/// Returns why `lease` is stopping: its loss, or else a shutdown.
fn interruption(lease: &Lease) -> LockError {
    lease.ensure_held().err().unwrap_or(LockError::ShuttingDown)
}
