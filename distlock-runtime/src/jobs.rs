//! Scheduled jobs, on top of the public API of [`LockManager`]. Only the options of their request,
//! and their log, are private.
//!
//! Each replica sleeps until the next due time, and then asks for an attempt. A job has these keys:
//!
//! | Key | Use |
//! |---|---|
//! | `<job>@<due time>` | An attempt is an idempotent call with this key. So one replica runs it, and the others wait for its outcome |
//! | `<job>` | The lock around each run, so that runs never overlap |
//! | `<job>@started` | The due time of the last run that has started, so that no earlier one runs after it |
//! | `<job>@status` | What operators and new replicas need to know. `<job>@copy` has it while it is being replaced |
//! | `<job>%distlock.job` | The entry in the list of jobs |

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
use crate::options::Options;
use crate::sync::Mutex;
use crate::{Lease, LockError, LockManager, LockRequest};

/// The name of all results that jobs save. So a function and a command can share a job.
const RESULT_NAME: &str = "distlock job";

/// A timer doesn't notice that the wall clock was set, or that the machine was suspended.
const MAX_SLEEP: Duration = Duration::from_secs(60);

/// A smaller step of the clock only delays the next run.
const MIN_CLOCK_STEP_SECS: u64 = 2;

/// For how long a request for a record waits. When many jobs are due together, it queues behind
/// theirs.
const RECORD_WAIT: Duration = Duration::from_secs(30);

/// The pause after an error that only a change in the store can end. Each try is logged.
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
    /// runs each due time. Runs never overlap, and none follows that of a later due time. The
    /// attribute `scheduled` does the same for a function.
    ///
    /// After a crash, a lost lock or a shutdown, another process runs the same due time. An `Err`,
    /// a panic or the end of [`max_hold`](Self::max_hold) is a failed attempt, and the schedule
    /// goes on. The error's text is logged and saved. An `Err` during a shutdown counts as an
    /// interruption.
    ///
    /// # Errors
    ///
    /// Only those that each run would repeat: [`LockError::InvalidKey`],
    /// [`LockError::InvalidOption`] (also for `wait`, `retry`, `min_hold`, `watchdog(false)`,
    /// shared locks and Redlock), and those that tell of another use of the job's keys. Failures of
    /// the store are logged.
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
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), Box<dyn std::error::Error>> {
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
        match Box::pin(Job::new(self, schedule)?.run(work)).await {
            Err(LockError::ShuttingDown) => Ok(()),
            ended => ended,
        }
    }
}

/// A job on this replica. Its times are seconds since 1970.
struct Job {
    records: Records,
    /// The locks of a run. The first names the job.
    keys: Vec<String>,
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

    /// Finds now what would otherwise fail at the first due time.
    fn check(&self) -> Result<(), LockError> {
        let longest_key =
            self.records
                .lock(format_args!("@{}/{:02}", u32::MAX, self.schedule.attempts));
        let check = |request: LockRequest| request.idempotent(Options::MIN_KEEP).check();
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

    /// Sleeps until a due time has come that is later than `after`. Returns the latest one that has
    /// come.
    async fn wait_for_due_time(&self, mut after: u64) -> Result<u64, LockError> {
        let mut next = self.schedule.next(after);
        let mut era = records::era();
        loop {
            if now() + MIN_CLOCK_STEP_SECS < after {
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
            if era != records::era() {
                era = records::era();
                self.register().await?;
            }
        }
    }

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

    /// The job is overdue once a due time has passed without a success, and the one after it has
    /// come.
    fn report_success(&self, due: u64, ended: Option<u64>) {
        self.log
            .last_success(ended, self.schedule.after(due).nth(1));
    }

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

    /// Pauses after an error that may pass, or that somebody may fix in the store. Returns any
    /// other.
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

fn now() -> u64 {
    unix_millis() / 1_000
}

/// Returns `None` once the wall clock has reached `time`.
fn until(time: u64) -> Duration {
    Duration::from_secs(time).saturating_sub(Duration::from_millis(unix_millis()))
}
