//! One attempt at one due time. All replicas ask for it: one runs it, and the others wait to hear
//! its outcome or to take over.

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

/// For how long after a run was last seen a replica may take it over. It is well below the time for
/// which an outcome is kept. So a replica that was paused doesn't repeat a run whose outcome has
/// expired.
const TAKEOVER_WINDOW: Duration = Duration::from_secs(30 * 60);

/// The longest wait for a run that has outlasted its period.
const MAX_WAIT: Duration = Duration::from_secs(10 * 60);

const MIN_WAIT: Duration = Duration::from_millis(100);

/// The time for the requests around a run.
const MARGIN: Duration = Duration::from_secs(5);

pub(super) struct JobAttempt<'a> {
    job: &'a Job,
    due: u64,
    number: u32,
    next_due: u64,
    /// Until when this replica may take over.
    takeover: Mutex<Time>,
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

    /// Returns `None` if the store was away until the next due time. The replica that runs next
    /// counts this one as skipped.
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
                Err(LockError::Busy { .. }) => self.extend_takeover(end_of_wait),
                // The store has refused the outcome, and keeps a tombstone in its place.
                Err(LockError::UnreadableResult { .. }) => return Ok(None),
                Err(error) => self.job.back_off(error).await?,
            }
            if self.time_left().is_zero() {
                return Ok(None);
            }
        }
    }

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
        // A run that blocks its task would keep this lock, and all replicas would wait for it. So
        // with `max_hold`, this lock has a limit, too. It covers the wait for the job's lock, which
        // the run before may hold for `max_hold` beyond the next due time, and then this run.
        let mut max_wait = Options::MAX_WAIT;
        if let Some(max_hold) = job.max_hold {
            max_wait = max_wait.min(until(self.next_due).saturating_add(max_hold));
            request = request.max_hold(max_hold.saturating_add(max_wait + MARGIN));
        }
        // Set if this replica has decided the outcome. A shutdown then waits for the status, too.
        let decided = OnceLock::new();
        let asked = Time::now();
        let decide = async {
            if asked.age() > MIN_WAIT && !self.time_left().is_zero() {
                // This call has waited, so a holder may have crashed. Its other lock may take
                // another ttl to expire.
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
            // If this replica asked again, it would take over from the next one that blocks, and so
            // on for ever.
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

    /// Runs the job under its own lock, if there is still time. An error saves nothing, so the next
    /// replica runs it.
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
        let ended = match select(pin!(outer.stopping()), call).await {
            Either::Left(((), call)) if has_lock.load(Ordering::Relaxed) => call.await,
            Either::Left(_) => Err(interruption(&outer)),
            Either::Right((ended, _)) => ended,
        };
        match ended {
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

    async fn run<F: Future<Output = Result<(), String>>>(
        &self,
        work: &mut impl FnMut(JobRun) -> F,
    ) -> Result<Outcome, LockError> {
        let lease = current_lease()?;
        // The requests before may have outlasted the lease, and with `OnLost::Finish` nothing has
        // stopped them.
        lease.ensure_held()?;
        self.has_run.store(true, Ordering::Relaxed);
        let run = JobRun {
            due: UNIX_EPOCH + Duration::from_secs(self.due),
            attempt: self.number,
            lease: lease.clone(),
        };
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
            _ => Err(interruption(&lease)),
        }
    }

    fn extend_takeover(&self, time: Time) {
        *self.takeover.lock() = time.saturating_add(TAKEOVER_WINDOW);
    }

    fn takeover_left(&self) -> Duration {
        self.takeover.lock().remaining()
    }

    /// For how long this due time matters: until the next one, or for as long as its run may need a
    /// takeover.
    fn time_left(&self) -> Duration {
        until(self.next_due).max(self.takeover_left())
    }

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

/// Each caller runs under a lock, so this doesn't fail.
fn current_lease() -> Result<Lease, LockError> {
    Lease::current().ok_or(LockError::ShuttingDown)
}

fn interruption(lease: &Lease) -> LockError {
    lease.ensure_held().err().unwrap_or(LockError::ShuttingDown)
}
