//! One attempt at one due time. One replica runs it, and the others wait for its outcome.
//!
//! All replicas make the same idempotent call, with the key `<job>@<due>`. The replica that gets
//! this outer lock:
//!
//! 1. Takes the job's lock, which the previous run may still hold.
//! 2. Checks that it isn't too late to start, and that no later due time has started (`order`). If
//!    either check fails, the outcome is `Skipped`.
//! 3. Runs the job's function. An `Err`, a panic and the end of `max_hold` are the outcome
//!    `Failed`.
//! 4. Saves the outcome as the result of the call, and then writes it to the status.
//!
//! After a crash, a lost lock or a shutdown there is no result. The outer lock then goes to a
//! waiting replica, which takes over at step 1.
//!
//! A replica keeps trying until the next due time. A run may last longer than that, so the replica
//! also keeps trying for `TAKEOVER_WINDOW` after it last saw the outer lock held. The window is
//! shorter than the time for which an outcome is kept. So a replica that was paused doesn't repeat
//! a run whose outcome has expired.

use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::{Either, select};

use super::status::{decode, encode};
use super::{Job, JobRun, RESULT_NAME, now, until};
use crate::clock::Time;
use crate::events::{Outcome, contained};
use crate::options::Options;
use crate::sync::Mutex;
use crate::{Lease, LockError, LostReason, Release};

/// The time in which a replica may take over a run, from when it last saw that run. It must stay
/// well below `Schedule::keep`.
const TAKEOVER_WINDOW: Duration = Duration::from_secs(30 * 60);

/// The longest single wait for a run that has outlasted its period.
const MAX_WAIT: Duration = Duration::from_secs(10 * 60);

/// The shortest wait for a lock. With zero, a call wouldn't wait at all.
const MIN_WAIT: Duration = Duration::from_millis(100);

/// The time allowed for the store requests before and after a run.
const MARGIN: Duration = Duration::from_secs(5);

/// One replica's state for one attempt at a due time.
pub(super) struct JobAttempt<'a> {
    job: &'a Job,
    due: u64,
    /// The number of the attempt, from 1.
    number: u32,
    /// The due time after `due`, or `u64::MAX` if there is none.
    next_due: u64,
    /// The end of the takeover window. It is in the past until this replica has seen a run.
    takeover: Mutex<Time>,
    /// Whether this replica has started the job's function.
    has_run: AtomicBool,
}

impl JobAttempt<'_> {
    pub(super) fn new(job: &Job, due: u64, number: u32) -> JobAttempt<'_> {
        JobAttempt {
            job,
            due,
            number,
            next_due: job.schedule.next(due).unwrap_or(u64::MAX),
            takeover: Mutex::default(),
            has_run: AtomicBool::new(false),
        }
    }

    pub(super) fn ran_here(&self) -> bool {
        self.has_run.load(Ordering::Relaxed)
    }

    /// Returns the outcome of the attempt, whichever replica has run it. Retries after store
    /// errors.
    ///
    /// Returns `None` if the outcome can't be read, or if there is none in time, as after an outage
    /// until the next due time. The replica that runs next reports a due time without an outcome as
    /// skipped.
    pub(super) async fn outcome<F: Future<Output = Result<(), String>>>(
        &self,
        work: &mut impl FnMut(JobRun) -> F,
    ) -> Result<Option<Outcome>, LockError> {
        loop {
            let mut wait = until(self.next_due);
            if wait.is_zero() {
                wait = self.takeover_left().min(MAX_WAIT);
            }
            let wait = wait.clamp(MIN_WAIT, Options::MAX_WAIT);
            let end_of_wait = Time::after(wait);
            match self.run_or_wait(wait, work).await {
                Ok(outcome) => return Ok(Some(outcome)),
                // Another replica still held the attempt's lock when the wait ended.
                Err(LockError::Busy { .. }) => self.extend_takeover(end_of_wait),
                // The store has refused to save the outcome, and keeps a tombstone in its place.
                Err(LockError::UnreadableResult { .. }) => return Ok(None),
                Err(error) => self.job.back_off(error).await?,
            }
            if self.time_left().is_zero() {
                return Ok(None);
            }
        }
    }

    /// Makes the idempotent call once: runs the attempt here, or waits up to `wait` for the outcome
    /// of another replica.
    async fn run_or_wait<F: Future<Output = Result<(), String>>>(
        &self,
        wait: Duration,
        work: &mut impl FnMut(JobRun) -> F,
    ) -> Result<Outcome, LockError> {
        let JobAttempt {
            job, due, number, ..
        } = *self;
        let mut request = match number {
            1 => job.records.lock(format_args!("@{due}")),
            _ => job.records.lock(format_args!("@{due}/{number}")),
        };
        // A run that blocks its task would keep the outer lock, and all replicas would wait for it.
        // So with `max_hold`, the outer lock has a limit, too. The limit covers the wait for the
        // job's lock, which the previous run may hold for `max_hold` beyond the next due time, and
        // then this run.
        let mut max_wait = Options::MAX_WAIT;
        if let Some(max_hold) = job.max_hold {
            max_wait = max_wait.min(until(self.next_due).saturating_add(max_hold));
            request = request.max_hold(max_hold.saturating_add(max_wait + MARGIN));
        }
        // Set if this replica has decided the outcome. The value delays a shutdown until the status
        // is written.
        let decided = OnceLock::new();
        let asked = Time::now();
        let decide = async {
            if asked.age() > MIN_WAIT && !self.time_left().is_zero() {
                // This call has waited, so the previous holder may have crashed. That holder's lock
                // on the job may take another ttl to expire, so allow time to wait for it.
                self.extend_takeover(Time::now());
            }
            let outcome = self.run_locked(max_wait, work).await?;
            decided.get_or_init(|| job.records.locks.delay_shutdown());
            job.log
                .attempt_ended(due, &job.schedule.date(due), number, &outcome);
            Ok::<_, LockError>(encode(&outcome))
        };
        let outcome = match request
            .wait(wait)
            .idempotent(job.schedule.keep(due))
            .name(RESULT_NAME)
            .run(decide)
            .await
        {
            // The outer lock has reached its limit, so this outcome reaches only the status. Count
            // it as a failure. If this replica retried, too, the replicas would take a blocking run
            // over from each other for ever.
            Err(LockError::Lost {
                reason: LostReason::HeldTooLong,
                ..
            }) => held_too_long(),
            saved => decode(&saved?),
        };
        if decided.get().is_some() {
            job.record_outcome(due, number, &outcome).await;
        }
        Ok(outcome)
    }

    /// Takes the job's lock and runs the job, or returns `Skipped` if it is too late to start. An
    /// `Err` saves no outcome, so another replica takes over.
    async fn run_locked<F: Future<Output = Result<(), String>>>(
        &self,
        max_wait: Duration,
        work: &mut impl FnMut(JobRun) -> F,
    ) -> Result<Outcome, LockError> {
        let outer = current_lease()?;
        if self.time_to_start().is_zero() {
            return Ok(Outcome::Skipped);
        }
        let has_lock = AtomicBool::new(false);
        let run = async {
            has_lock.store(true, Ordering::Relaxed);
            // Check again: the wait for the job's lock may have used up the time.
            if self.time_to_start().is_zero() || !self.job.start_run(self.due).await? {
                return Ok(Outcome::Skipped);
            }
            self.run(work).await
        };
        // The outcome is saved without waiting for this release.
        let request = self.job.own_lock().release(Release::Background);
        let call = pin!(
            request
                .wait(self.time_to_start().clamp(MIN_WAIT, max_wait))
                .run(run)
        );
        // A shutdown lets a holder wait for further locks. So end the wait for the job's lock here
        // when the outer lease is stopping. A run that has begun watches its own lease.
        let ended = match select(pin!(outer.stopping()), call).await {
            Either::Left(((), call)) if has_lock.load(Ordering::Relaxed) => call.await,
            Either::Left(_) => Err(interruption(&outer)),
            Either::Right((ended, _)) => ended,
        };
        match ended {
            // Another holder kept the job's lock for the whole wait. With `has_lock`, the error is
            // about a record instead.
            Err(LockError::Busy { .. }) if !has_lock.load(Ordering::Relaxed) => {
                Ok(Outcome::Skipped)
            }
            Err(LockError::Lost {
                reason: LostReason::HeldTooLong,
                ..
            }) => Ok(held_too_long()),
            ended => ended,
        }
    }

    /// Calls the job's function, and converts its result or panic into an outcome.
    async fn run<F: Future<Output = Result<(), String>>>(
        &self,
        work: &mut impl FnMut(JobRun) -> F,
    ) -> Result<Outcome, LockError> {
        let lease = current_lease()?;
        // The requests of `start_run` may have outlasted the lease, and `OnLost::Finish` doesn't
        // cancel them.
        lease.ensure_held()?;
        self.has_run.store(true, Ordering::Relaxed);
        let run = JobRun {
            due: UNIX_EPOCH + Duration::from_secs(self.due),
            attempt: self.number,
            lease: lease.clone(),
        };
        // Call `work` inside the future, so that `contained` also catches a panic of that call.
        let mut work = pin!(async { work(run).await });
        let running = poll_fn(|cx| {
            self.extend_takeover(Time::now());
            contained(|| work.as_mut().poll(cx))
                .unwrap_or_else(|panic| Poll::Ready(Err(format!("panicked: {panic}"))))
        });
        // `max_hold` also stops a job with `OnLost::Finish`.
        let max_hold = async {
            if lease.lost().await != LostReason::HeldTooLong {
                pending::<()>().await;
            }
        };
        match select(pin!(running), pin!(max_hold)).await {
            Either::Left((Ok(()), _)) => Ok(Outcome::Succeeded { ended: now() }),
            Either::Left((Err(error), _)) if !lease.is_stopping() => Ok(Outcome::Failed {
                ended: now(),
                error,
            }),
            // An `Err` while the lease is stopping is an interruption, and not a failed attempt.
            // `run_locked` turns the end of `max_hold` into a failure.
            _ => Err(interruption(&lease)),
        }
    }

    /// Restarts the takeover window, because the run was seen at `time`.
    fn extend_takeover(&self, time: Time) {
        *self.takeover.lock() = time.saturating_add(TAKEOVER_WINDOW);
    }

    fn takeover_left(&self) -> Duration {
        self.takeover.lock().remaining()
    }

    /// Returns how long this replica still tries: until the next due time or the end of the
    /// takeover window, whichever is later.
    fn time_left(&self) -> Duration {
        until(self.next_due).max(self.takeover_left())
    }

    /// Returns the time in which a run may still start: `time_left`, capped by `start_within`.
    fn time_to_start(&self) -> Duration {
        let limit = self
            .job
            .schedule
            .start_within
            .map_or(Duration::MAX, |time| {
                until(self.due.saturating_add(time.as_secs()))
            });
        self.time_left().min(limit)
    }
}

fn held_too_long() -> Outcome {
    Outcome::Failed {
        ended: now(),
        error: "it was stopped after `max_hold`".to_owned(),
    }
}

/// Returns the lease of the innermost lock. All callers run under a lock, so this doesn't fail.
fn current_lease() -> Result<Lease, LockError> {
    Lease::current().ok_or(LockError::ShuttingDown)
}

/// Returns why `lease` is stopping: its loss, or else a shutdown.
fn interruption(lease: &Lease) -> LockError {
    lease.ensure_held().err().unwrap_or(LockError::ShuttingDown)
}
