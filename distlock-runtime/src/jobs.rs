//! Scheduled jobs, on top of idempotent calls.
//!
//! An attempt is an idempotent call with the key `<job>@<due time>`, so its outcome is saved once, and the other replicas wait for that. Inside,
//! the job runs under the lock `<job>`, so runs never overlap. `<job>@status` has what operators and new replicas need to know.

mod schedule;
#[cfg(feature = "cron")]
mod cron;
mod attempt;
mod status;

use std::fmt::Display;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use self::attempt::Attempt;
pub use self::schedule::Schedule;
pub use self::status::JobStatus;
use crate::call::Engine;
use crate::clock::{Time, unix_millis};
use crate::events::{JobLog, Outcome};
use crate::options::Options;
use crate::request::Identity;
use crate::{Key, Lease, LockError, LockRequest};

/// The name of all results that jobs save. So a function and a command can share a job.
const NAME: &str = "distlock job";

/// A timer doesn't notice that the wall clock was set, or that the machine was suspended.
const LONGEST_SLEEP: Duration = Duration::from_secs(60);

/// Describes one run of a scheduled job.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct JobRun {
    /// When the run was due. It is the same on every replica and in every attempt, so take the period of the work from it.
    pub due: SystemTime,
    /// The number of the attempt, from 1. A run that is repeated after a crash keeps its number.
    pub attempt: u32,
    /// The lease of the job's lock.
    pub lease: Lease,
}

impl LockRequest {
    /// Runs `job` at each due time of `schedule`, until the lock manager [shuts down](crate::LockManager::shutdown). Of all processes that
    /// call this with the same key, one runs each due time, and runs never overlap. The attribute `scheduled` does the same for a function.
    ///
    /// After a crash, a lost lock or a shutdown, another process runs the same due time. An `Err`, a panic or the end of
    /// [`max_hold`](Self::max_hold) is a failed attempt, and the schedule goes on. The error's text is logged and saved. An `Err` during a
    /// shutdown counts as an interruption.
    ///
    /// # Errors
    ///
    /// Only those that each run would repeat: [`LockError::InvalidKey`], [`LockError::InvalidOption`] (also for `wait`, `retry`, `min_hold`,
    /// `watchdog(false)`, shared locks and Redlock), and those that tell of another use of the job's keys. Failures of the store are logged.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, a running job is dropped, too, and another process runs its due time.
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
    pub async fn schedule<F, E>(self, schedule: Schedule, mut job: impl FnMut(JobRun) -> F) -> Result<(), LockError>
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
    engine: Arc<Engine>,
    /// The locks of a run. The first names the job.
    keys: Vec<String>,
    name: String,
    options: Options,
    max_hold: Option<Duration>,
    schedule: Schedule,
    log: JobLog,
}

impl Job {
    fn new(LockRequest { engine, keys, options }: LockRequest, schedule: Schedule) -> Result<Job, LockError> {
        schedule.check()?;
        engine.watchdog.ensure_not_forked()?;
        let (options, max_hold) = options.of_job()?;
        let name = keys.first().cloned().unwrap_or_default();
        let log = JobLog::new(&name, engine.shown_keys);
        let job = Job { engine, keys, name, options, max_hold, schedule, log };
        job.check()?;
        Ok(job)
    }

    /// Finds now what would otherwise fail at the first due time.
    fn check(&self) -> Result<(), LockError> {
        self.own_lock().prepare(Identity::default())?;
        let longest = Key::new(format!("{}@{}/{}", self.name, u32::MAX, self.schedule.attempts))?;
        let saving = self.options.idempotent(Options::MIN_KEEP);
        match self.engine.request(longest.into(), &saving, None, Identity::default()) {
            Err(LockError::InvalidOption { option: "idempotent", reason }) => Err(LockError::InvalidOption {
                option: "schedule",
                reason: format!("a job has to save the outcome of each run, and {reason}"),
            }),
            checked => checked.map(drop),
        }
    }

    async fn run<F: Future<Output = Result<(), String>>>(
        self,
        mut work: impl FnMut(JobRun) -> F,
    ) -> Result<(), LockError> {
        let mut after = self.register().await?;
        loop {
            let Some(next) = self.schedule.next(after) else {
                self.engine.closing().await;
                return Ok(());
            };
            while let Some(left) = until(next) {
                self.sleep(left.min(LONGEST_SLEEP)).await?;
            }
            after = self.schedule.latest(next, now());
            self.run_due(after, &mut work).await?;
        }
    }

    async fn run_due<F: Future<Output = Result<(), String>>>(
        &self,
        due: u64,
        work: &mut impl FnMut(JobRun) -> F,
    ) -> Result<(), LockError> {
        for number in 1..=self.schedule.attempts {
            match Attempt::new(self, due, number).outcome(work).await? {
                Some(Outcome::Succeeded { ended }) => self.report_success(due, Some(ended)),
                Some(Outcome::Failed { .. }) if number < self.schedule.attempts => {
                    self.sleep(self.schedule.pause_after(due, number)).await?;
                    continue;
                }
                _ => {}
            }
            break;
        }
        Ok(())
    }

    /// The job is overdue once a due time has passed without a success, and the one after it has come.
    fn report_success(&self, due: u64, ended: Option<u64>) {
        self.log.last_success(ended, self.schedule.after(due).nth(1));
    }

    fn own_lock(&self) -> LockRequest {
        LockRequest { engine: self.engine.clone(), keys: self.keys.clone(), options: self.options }
    }

    /// Asks for the lock on `<job>@<ending>`.
    fn lock(&self, ending: impl Display) -> LockRequest {
        LockRequest { keys: vec![format!("{}@{ending}", self.name)], ..self.own_lock() }.fencing_token(false)
    }

    /// Pauses after an error that may pass, or that somebody may fix in the store. Returns any other.
    async fn recover(&self, error: LockError) -> Result<(), LockError> {
        if !error.is_transient() && !matches!(error, LockError::Lost { .. } | LockError::Store { .. }) {
            return Err(error);
        }
        self.sleep(Duration::from_millis(fastrand::u64(500..1_000))).await
    }

    async fn sleep(&self, time: Duration) -> Result<(), LockError> {
        let closing = self.engine.until(Time::now().saturating_add(time), self.engine.closing()).await?;
        closing.map_or(Ok(()), |()| Err(LockError::ShuttingDown))
    }
}

fn now() -> u64 {
    unix_millis() / 1_000
}

/// Returns `None` once the wall clock has reached `time`.
fn until(time: u64) -> Option<Duration> {
    Some(Duration::from_secs(time).saturating_sub(Duration::from_millis(unix_millis()))).filter(|left| !left.is_zero())
}
