//! Scheduled jobs: a distributed cron, built on locks and idempotent calls.
//!
//! There is no leader and no scheduler process. Every replica runs the same loop, and the replicas
//! coordinate through these keys:
//!
//! | Key | Use |
//! |---|---|
//! | `<job>@<due>`, `<job>@<due>/<n>` | The idempotent call of the first, or the n-th, attempt at a due time. Its saved result is the attempt's outcome |
//! | `<job>` | The job's lock, held around each run |
//! | `<job>@started` | The due time of the last run that has started |
//! | `<job>@status` | The schedules and the last outcomes, for operators and for replicas that start |
//! | `<job>@copy` | A backup of the status while the status is being replaced |
//! | `<job>%distlock.job` | The entry in the list of jobs |
//!
//! # The loop of a replica
//!
//! 1. Register the schedule in the status, and look for a missed due time to catch up (`status`).
//! 2. Sleep until the next due time. If several have passed, only the latest one runs.
//! 3. Make the attempt's idempotent call (`attempt`). One replica gets its lock and runs the job
//!    under the job's lock. The other replicas wait, and get the saved outcome.
//! 4. The replica that has decided the outcome writes it to the status.
//! 5. After a failure with attempts left, back off and repeat step 3. Otherwise go to step 2.
//!
//! # Invariants
//!
//! - An attempt has one outcome, because only the holder of its lock can save a result. A crash
//!   saves nothing, so a waiting replica takes over, and the job's function may start again.
//! - Runs exclude each other by the job's lock. Like any lease, that can't stop a run that blocks
//!   its thread after it has lost the lock.
//! - No run starts after a run with a later due time, unless a clock was wrong and has been
//!   corrected (`order`).
//!
//! Jobs use only the public API of [`LockManager`], apart from the options of their request and
//! their log. So they work on every store that saves results.

mod schedule;
#[cfg(feature = "cron")]
mod cron;
mod attempt;
mod order;
mod status;
mod records;
mod operator;
mod running;

use std::fmt::Display;
use std::time::{Duration, SystemTime};

use self::attempt::JobAttempt;
pub use self::operator::JobStatus;
use self::order::FutureRun;
use self::records::Records;
use self::running::RunningGuard;
pub use self::schedule::Schedule;
use crate::clock::unix_millis;
use crate::error::invalid;
use crate::events::{JobLog, Outcome};
use crate::manager::scope;
use crate::options::Options;
use crate::sync::Mutex;
use crate::{Lease, LockError, LockManager, LockRequest};

/// The name under which all jobs save their results. With one name, an annotated function and the
/// command `distlock` can share a job.
const RESULT_NAME: &str = "distlock job";

/// The longest sleep between two reads of the wall clock. A timer doesn't notice that the clock was
/// set, or that the machine was suspended.
const MAX_SLEEP: Duration = Duration::from_secs(60);

/// The threshold above which the wall clock counts as set back. A smaller step only delays the next
/// run.
const MIN_CLOCK_STEP_SECS: u64 = 2;

/// The `wait` for the lock of a record. When many jobs are due together, a request queues behind
/// those of the other jobs.
const RECORD_WAIT: Duration = Duration::from_secs(30);

/// The backoff after a permanent store error. It is long, because each retry is logged.
const PAUSE_AFTER_REFUSAL: Duration = Duration::from_secs(10);

/// Describes one run of a scheduled job.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct JobRun {
    /// When the run was due. It is the same on every replica and in every attempt, so take the
    /// period of the work from it.
    pub due: SystemTime,
    /// The number of the attempt, from 1. A run that is repeated after a crash keeps its number.
    pub attempt: u32,
    /// The lease of the job's lock.
    pub lease: Lease,
}

impl LockRequest {
    /// Runs `job` at each due time of `schedule`, until the lock manager [shuts
    /// down](crate::LockManager::shutdown). Of all processes that call this with the same key, one
    /// runs each due time. Each run holds the key's lock, and no run follows a run with a later due
    /// time, unless a clock is set back. The attribute `scheduled` does the same for a function.
    ///
    /// After a crash, a lost lock or a shutdown, another process runs the same due time. An `Err`,
    /// a panic or the end of [`max_hold`](Self::max_hold) is a failed attempt, and the schedule
    /// goes on. The error's text is logged and saved. An `Err` during a shutdown counts as an
    /// interruption.
    ///
    /// With `lock_all`, the first key names the job, and its runs hold all keys. If two jobs have
    /// one key, only one runs at a due time of both, and a process that has both warns. Between due
    /// times, a job sends no request, except to save its status every 100 days.
    ///
    /// `max_hold` also ends the lock of a run that blocks its thread. Such a run can't be stopped.
    /// Another replica takes over twice `max_hold` after the next due time.
    ///
    /// After a change of schedule, a missed run is made up for only if it was due under the old
    /// schedule, too. While two schedules or sets of time zone rules run side by side, the due
    /// times of both count.
    ///
    /// If the replica with the fastest clock leaves, the others go on after a period and 5 s, also
    /// with earlier due times that have never run. A replica whose clock is set back warns, and
    /// goes on from the new time within a period or a minute. After a restart, a last run that is
    /// up to an hour in the future delays the job by a period and 5 s.
    ///
    /// # Errors
    ///
    /// Only those that each run would repeat: [`LockError::InvalidKey`],
    /// [`LockError::InvalidOption`] (also for `wait`, `retry`, `min_hold`, `watchdog(false)`,
    /// shared locks and Redlock), and errors that show that something else uses the job's keys.
    /// Failures of the store are logged.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, a running job is dropped, too, and another process runs its due
    /// time.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::{LockError, LockManager, Schedule};
    /// use std::time::Duration;
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let locks = LockManager::in_memory();
    /// let hourly = Schedule::every(Duration::from_secs(3_600)).attempts(3);
    /// let job = tokio::spawn(locks.lock("report").schedule(hourly, |run| async move {
    ///     println!("writing the report that was due at {:?}", run.due);
    ///     Ok::<_, LockError>(())
    /// }));
    /// locks.shutdown(Duration::from_secs(10)).await;
    /// job.await??;
    /// # Ok(()) }
    /// ```
    pub async fn schedule<F, E>(
        self,
        schedule: Schedule,
        mut job: impl FnMut(JobRun) -> F,
    ) -> Result<(), LockError>
    where
        F: Future<Output = Result<(), E>>,
        E: Display,
    {
        let work = |run| {
            let work = job(run);
            async { work.await.map_err(|error| format!("{error:#}")) }
        };
        // The request may have been made before a test tool began to watch.
        let request = LockRequest {
            engine: scope::intercepted(self.engine),
            ..self
        };
        match Box::pin(Job::new(request, schedule)?.run(work)).await {
            Err(LockError::ShuttingDown) => Ok(()),
            ended => ended,
        }
    }
}

/// One replica's view of a job. All times are seconds since 1970.
struct Job {
    records: Records,
    /// The keys that each run locks. The first one names the job.
    keys: Vec<String>,
    /// The time limit of a run. It isn't in `Records::options`, because records have no such limit.
    max_hold: Option<Duration>,
    schedule: Schedule,
    future_run: Mutex<FutureRun>,
    log: JobLog,
}

impl Job {
    fn new(
        LockRequest {
            engine,
            keys,
            options,
        }: LockRequest,
        schedule: Schedule,
    ) -> Result<Job, LockError> {
        schedule.check()?;
        let (options, max_hold) = options.of_job()?;
        let name = keys.first().cloned().unwrap_or_default();
        let log = JobLog::new(&name, engine.shown_keys);
        let records = Records {
            locks: LockManager { engine },
            name,
            options: options.wait(RECORD_WAIT),
        };
        let job = Job {
            records,
            keys,
            max_hold,
            schedule,
            future_run: Mutex::default(),
            log,
        };
        job.check()?;
        Ok(job)
    }

    /// Validates the keys and options now, so that a mistake doesn't wait for the first due time.
    fn check(&self) -> Result<(), LockError> {
        let longest_key =
            self.records
                .lock(format_args!("@{}/{:02}", u32::MAX, self.schedule.attempts));
        let check = |request: LockRequest| request.idempotent(Options::MIN_KEEP).check();
        // The user hasn't set `idempotent`, so the error names the option that needs it.
        match check(self.own_lock()).and_then(|()| check(longest_key)) {
            Err(LockError::InvalidOption {
                option: "idempotent",
                reason,
            }) => Err(invalid(
                "schedule",
                format!("a job has to save the outcome of each run, and {reason}"),
            )),
            checked => checked,
        }
    }

    /// Runs the loop of this replica. It ends only with an error, which is `ShuttingDown` in the
    /// normal case.
    async fn run<F: Future<Output = Result<(), String>>>(
        self,
        mut work: impl FnMut(JobRun) -> F,
    ) -> Result<(), LockError> {
        let _running = RunningGuard::enter(&self);
        let mut after = self.register().await?;
        let first = self
            .schedule
            .next(after)
            .map(|next| self.schedule.date(self.schedule.latest(next, now())));
        self.log
            .scheduled(&self.schedule.to_string(), first.as_deref());
        loop {
            after = self.wait_for_due_time(after).await?;
            self.run_due(after, &mut work).await?;
        }
    }

    /// Sleeps until a due time later than `after` has come. If several have, returns the latest.
    async fn wait_for_due_time(&self, mut after: u64) -> Result<u64, LockError> {
        let mut next = self.schedule.next(after);
        let mut era = records::era();
        loop {
            if now() + MIN_CLOCK_STEP_SECS < after {
                // Without this reset, the job would sleep until the clock has reached `after`
                // again.
                self.log.clock_was_set_back(after - now());
                self.forget_future_run(after);
                after = now();
                next = self.schedule.next(after);
                self.report_success(after, None);
            }
            let left = next.map_or(MAX_SLEEP, until);
            if let Some(next) = next
                && left.is_zero()
            {
                return Ok(self.schedule.latest(next, now()));
            }
            self.records.locks.sleep(left.min(MAX_SLEEP)).await?;
            // Rewrite the records once in each era of 100 days, so that they don't expire between
            // rare runs.
            if era != records::era() {
                era = records::era();
                self.register().await?;
            }
        }
    }

    /// Makes attempts at one due time, until one doesn't fail or none is left.
    async fn run_due<F: Future<Output = Result<(), String>>>(
        &self,
        due: u64,
        work: &mut impl FnMut(JobRun) -> F,
    ) -> Result<(), LockError> {
        for number in 1..=self.schedule.attempts {
            let attempt = JobAttempt::new(self, due, number);
            match attempt.outcome(work).await? {
                Some(Outcome::Succeeded { ended }) => self.report_success(due, Some(ended)),
                Some(Outcome::Failed { .. }) if number < self.schedule.attempts => {
                    self.records
                        .locks
                        .sleep(self.schedule.pause_after(due, number, attempt.ran_here()))
                        .await?;
                    continue;
                }
                _ => {}
            }
            break;
        }
        Ok(())
    }

    /// Updates the gauges for the last success and for when the job is overdue. That is the second
    /// due time after `due`: the first has then passed without a success.
    fn report_success(&self, due: u64, ended: Option<u64>) {
        self.log
            .last_success(ended, self.schedule.after(due).nth(1));
    }

    /// Returns the request for the job's lock, which a run holds.
    fn own_lock(&self) -> LockRequest {
        let request = self
            .records
            .locks
            .lock_all(&self.keys)
            .with(|_| self.records.options);
        match self.max_hold {
            Some(max_hold) => request.max_hold(max_hold),
            None => request,
        }
    }

    /// Sleeps before a retry if `error` is transient, or can be fixed in the store. Returns any
    /// other error.
    async fn back_off(&self, error: LockError) -> Result<(), LockError> {
        let pause = if error.is_transient() || error.is_lost() {
            Duration::from_millis(fastrand::u64(500..1_000))
        } else if let LockError::Store { .. } = error {
            PAUSE_AFTER_REFUSAL
        } else {
            return Err(error);
        };
        self.records.locks.sleep(pause).await
    }
}

/// Returns the wall clock in seconds since 1970.
fn now() -> u64 {
    unix_millis() / 1_000
}

/// Returns the time until the wall clock reaches `time`, or zero if it has.
fn until(time: u64) -> Duration {
    Duration::from_secs(time).saturating_sub(Duration::from_millis(unix_millis()))
}
