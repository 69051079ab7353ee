//! Scheduled jobs: a distributed cron, built on locks and idempotent calls.
//!
//! There is no leader and no scheduler process. Every replica runs the same loop (`replica`), and
//! the replicas coordinate through these keys:
//!
//! | Key | Use |
//! |---|---|
//! | `<job>@<due>`, `<job>@<due>/<n>` | The idempotent call of the first, or the n-th, attempt at a due time. Its saved result is the attempt's outcome. A triggered run has its time in milliseconds in place of `<due>` |
//! | `<job>` | The job's lock, held around each run |
//! | `<job>@status` | The job's state (`state`): its schedules, the run in progress, a trigger, a pause and the history |
//! | `<job>%distlock.job` | The entry in the list of jobs |
//! | `jobs%distlock.triggers` | The jobs that an operator has changed lately (`triggers`) |
//!
//! A run takes six requests. It acquires and releases two locks, and writes the state at its start
//! and at its end. If another replica had the last run, it reads the state first.
//! Each further replica adds two requests, or three after a failure (`outcome`). The jobs of a lock manager take turns
//! for these requests (`limiter`).
//!
//! # Invariants
//!
//! - An attempt has one outcome, because only the holder of its lock can save a result. A crash
//!   saves nothing, so another replica takes over, and the job's function may start again.
//! - Runs exclude each other by the job's lock. Like any lease, that can't stop a run that blocks
//!   its thread after it has lost the lock.
//! - A run that has started ends, or is reported as skipped, before another one starts (`start`).
//! - No run starts after a run with a later due time, unless a clock was wrong and has been
//!   corrected (`order`).

mod schedule;
#[cfg(feature = "cron")]
mod cron;
mod time;
mod replica;
mod outcome;
mod limiter;
mod attempt;
mod start;
mod order;
mod state;
mod run;
mod value;
mod triggers;
mod stop;

// The API page of `LockManager` lists the methods in the order of these lines.
mod running;
mod status;
mod operator;

use std::any::type_name_of_val;
use std::fmt::Display;
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use self::limiter::{Permit, Priority, StepLimiter};
pub use self::operator::TriggeredRun;
pub(crate) use self::operator::note_revocation;
use self::order::FutureRun;
pub use self::run::JobOutcome;
use self::run::{Run, RunId, SkipReason};
pub use self::schedule::Schedule;
pub use self::state::JobProblem;
use self::state::{Repair, State, StateRecord, Wait};
pub use self::status::{JobPause, JobRunStatus, JobStatus};
use self::stop::StopSignal;
use self::time::{Millis, Seconds};
use self::triggers::{Announcements, Subscription};
use crate::base::clock::Time;
use crate::base::sync::Mutex;
use crate::call::{Purpose, source_path};
use crate::events::{self, HAS_METRICS, JobLog, LoggedRun};
use crate::manager::scope;
use crate::request::Identity;
use crate::types::error::invalid;
use crate::types::options::Options;
use crate::{Lease, LockError, LockManager, LockRequest, OnLost};

/// The longest sleep between two reads of the wall clock. A timer doesn't notice that the clock was
/// set, or that the machine was suspended.
const MAX_SLEEP: Duration = Duration::from_secs(60);

/// How long a replica repeats a request for the job's state.
const REPLICA_PATIENCE: Duration = Duration::from_secs(30);

/// Describes one run of a scheduled job.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct JobRun {
    /// When the run was due. It is the same on every replica and in every attempt, so take the
    /// period of the work from it. A triggered run is due at the time of its trigger, unless it
    /// [redoes a period](LockManager::trigger_job_for).
    pub due: SystemTime,
    /// The number of the attempt, from 1. A run that is repeated after a crash keeps its number.
    pub attempt: u32,
    /// Whether an operator has [triggered](LockManager::trigger_job) the run.
    pub is_triggered: bool,
    /// The lease of the job's lock.
    pub lease: Lease,
}

/// # Scheduled jobs
impl LockRequest {
    /// Runs `job` at each due time of `schedule`, until the lock manager [shuts
    /// down](crate::LockManager::shutdown) or [stops the job](crate::LockManager::stop_job).
    /// Of all processes that call this with the same key, one
    /// runs each due time. Each run holds the key's lock, and no run follows a run with a later due
    /// time, unless a clock is set back. The attribute `scheduled` does the same for a function.
    ///
    /// A run that a crash, a lost lock or a shutdown has interrupted is repeated before a later one
    /// starts. It is skipped and reported instead if [`start_within`](Schedule::start_within) is
    /// over, if the job is paused, or if it was revoked after its next due time.
    ///
    /// An `Err`, a panic or the end of [`max_hold`](Self::max_hold) is a failed attempt, and the
    /// schedule goes on. The error's text is logged and saved. An `Err` during a shutdown counts as
    /// an interruption.
    ///
    /// With `lock_all`, the first key names the job, and its runs hold all keys. If two jobs have
    /// one key, only one runs at a due time of both, and distlock warns if their functions differ, or one process has both. Between due
    /// times, the jobs of a lock manager share one request a second, to learn of triggers. The builder's
    /// [`trigger_poll`](crate::LockManagerBuilder::trigger_poll) changes that. If more jobs are due
    /// than a replica can start, they take turns, and the rest is skipped.
    ///
    /// `max_hold` also ends the lock of a run that blocks its thread. Such a run can't be stopped.
    /// While its process lives, another replica skips it, and goes on twice the `ttl` after the
    /// next due time.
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
    /// They are logged, too. Failures of the store are only logged.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, a running job is dropped, too, and another process runs its due
    /// time. To let the run finish, call [`stop_job`](crate::LockManager::stop_job) instead.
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
    /// let job = locks.spawn_job(locks.lock("report").schedule(hourly, |run| async move {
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
        // Without the attribute, the type of a closure names the function that contains it.
        let of_closure = type_name_of_val(&job).trim_end_matches("::{{closure}}");
        let traced_as = self.options.job().unwrap_or(of_closure);

        let work = |run| {
            let future = job(run);
            async { future.await.map_err(|error| format!("{error:#}")) }
        };

        // The request may have been made before a test tool began to watch.
        let request = LockRequest {
            engine: scope::intercepted(self.engine),
            options: self.options.bookkeeping(),
            ..self
        };

        let (function, shown) = (request.options.job(), request.engine.shown_keys);
        let key = request.keys.first().cloned();
        let log = |error: &_| events::job_not_scheduled(function, key.as_deref(), shown, error);

        let job = Job::new(request, schedule, traced_as).inspect_err(log)?;
        Box::pin(job.run(work)).await.inspect_err(log)
    }
}

/// The future of one run. Its `Err` is the text of the function's error.
trait Work: Future<Output = Result<(), String>> {}

impl<F: Future<Output = Result<(), String>>> Work for F {}

/// The settings and the state that one replica needs to run a job.
struct Job {
    locks: LockManager,
    /// The job's key.
    name: String,
    /// The keys that each run locks. The first one is `name`.
    keys: Vec<String>,
    /// The options for both locks of a run.
    options: Options,
    /// The time limit of a run. It isn't in `options`, because the outer lock has no such limit.
    max_hold: Option<Duration>,
    /// The resolved `ttl` and `on_lost` of `options`.
    ttl: Duration,
    on_lost: OnLost,
    schedule: Schedule,
    state: StateRecord,
    triggers: Subscription,
    stop: Arc<StopSignal>,
    limiter: Arc<StepLimiter>,
    /// The last due time for which this replica has got a permit in time.
    last_turn: Mutex<Seconds>,
    /// When this replica last checked the job's entry in the list of jobs.
    listed: Mutex<Time>,
    future_run: Mutex<FutureRun>,
    log: JobLog,
    /// The function that the span of each run names.
    traced_as: &'static str,
    /// The same function as the job's state names it.
    function: String,
}

impl Job {
    /// Validates the keys and options now, so that a mistake doesn't wait for the first due time.
    fn new(
        request: LockRequest,
        schedule: Schedule,
        traced_as: &'static str,
    ) -> Result<Job, LockError> {
        schedule.check()?;

        let LockRequest {
            engine,
            keys,
            options,
        } = request;
        let (options, max_hold) = options.of_job()?;
        let locks = LockManager { engine };
        let name = keys.first().cloned().unwrap_or_default();

        // An attempt's key is longer than the job's key, so the longest one is checked, too.
        let longest_key = format!("{name}@{}/{:02}", u32::MAX, schedule.attempts);
        for keys in [keys.clone(), vec![longest_key]] {
            let request = locks.lock_all(keys).with(|_| options);
            let checked = request.idempotent(Options::MIN_KEEP).check();
            checked.map_err(blame_schedule)?;
        }

        let settings = options.resolve(&locks.engine.defaults)?;
        let job = Job {
            state: StateRecord::new(&locks, &name, REPLICA_PATIENCE)?,
            triggers: Announcements::of(&locks).subscribe(&name),
            limiter: StepLimiter::of(&locks, &name),
            stop: Arc::default(),
            last_turn: Mutex::default(),
            listed: Mutex::default(),
            log: JobLog::new(options.job(), &name, locks.engine.shown_keys),
            traced_as,
            function: source_path(traced_as),
            locks,
            name,
            keys,
            options,
            max_hold,
            ttl: settings.ttl,
            on_lost: settings.on_lost,
            schedule,
            future_run: Mutex::default(),
        };

        job.own_lock().prepare(Identity::default())?;

        Ok(job)
    }

    fn lock(&self, keys: impl IntoIterator<Item = impl Into<String>>) -> LockRequest {
        self.locks.lock_all(keys).with(|_| self.options)
    }

    /// Returns the request for the job's lock, which a run holds.
    fn own_lock(&self) -> LockRequest {
        let request = self.lock(&self.keys);
        match self.max_hold {
            Some(max_hold) => request.max_hold(max_hold),
            None => request,
        }
    }

    /// Returns the first due time after `time`, which may be never.
    fn next_due(&self, time: Seconds) -> Seconds {
        self.schedule.next(time).unwrap_or(Seconds::NEVER)
    }

    /// Sleeps for `time`, unless the job is stopped or the lock manager shuts down.
    async fn sleep(&self, time: Duration) -> Result<(), LockError> {
        self.stop.unless_stopped(self.locks.sleep(time)).await
    }

    /// Waits for a permit, as [`StepLimiter::enter`] does, unless the job is stopped.
    async fn enter(&self, priority: Priority, time: Duration) -> Result<Option<Permit>, LockError> {
        self.stop
            .unless_stopped(self.limiter.enter(priority, time))
            .await
    }

    /// Changes the job's state, and reports the skips and interruptions that the change records.
    async fn change<T>(
        &self,
        purpose: Purpose,
        mut change: impl FnMut(&mut State) -> Result<T, LockError>,
    ) -> Result<T, LockError> {
        let _in_flight = self.stop.begin_change();
        let change = |state: &mut State| {
            self.warn_of_other_program(state);

            let start_within = state.start_within;
            let output = change(state)?;
            if self.stop.is_stopped() {
                state.withdraw(&self.schedule, start_within);
            }
            Ok(output)
        };

        let begin = Time::now();
        let changed = self.state.change(purpose, change).await?;
        if purpose == Purpose::Start {
            self.limiter.observe(begin.age());
        }

        // The replica that has finished a run reports it, also if it can't record it.
        for run in changed.added.iter().filter(|run| !run.has_finished()) {
            self.report(run);
        }

        self.set_gauges(Wait::None);

        match changed.repair {
            Some(Repair::LostWrites) => self.log.state_was_restored(),
            Some(Repair::Removal) => self.log.put_back(),
            None => {}
        }
        if changed.repair.is_some()
            && let Err(error) = Box::pin(self.list()).await
        {
            self.log.state_not_saved(&error);
        }

        Ok(changed.output)
    }

    /// Reads the job's state, and repairs it if the store has lost writes.
    async fn look<T>(&self, look: impl Fn(&State) -> T) -> Result<T, LockError> {
        self.change(Purpose::Progress, |state| Ok(look(state)))
            .await
    }

    /// Sets the gauges by which the alerts tell whether the job needs a person.
    fn set_gauges(&self, wait: Wait) {
        if !HAS_METRICS || self.stop.is_stopped() {
            return;
        }

        self.state.with_latest(|state| {
            let health = state.health(Some(&self.schedule), wait, Millis::now());
            let success = state.success.as_ref().and_then(|run| run.ended);

            let [success, failure, overdue] = [success, health.failure(), health.overdue_time()]
                .map(|time| time.map(|time| time.0));
            self.log.health(success, failure, overdue);
        });
    }

    /// Logs and counts an outcome.
    fn report(&self, run: &Run) {
        let logged = self.describe(run.id);
        let error = run.error.as_deref().unwrap_or_default();
        let took = run.took.unwrap_or_default();
        match run.outcome {
            JobOutcome::Succeeded => self.log.succeeded(&logged, took),
            JobOutcome::Failed => self.log.failed(&logged, took, error),
            JobOutcome::Interrupted => self.log.interrupted(&logged, run.owner.as_deref()),
            JobOutcome::Skipped if run.skip_reason() == Some(SkipReason::Paused) => {
                self.log.paused(&logged);
            }
            JobOutcome::Skipped => self.log.skipped(&logged, run.count, error),
            JobOutcome::Queued | JobOutcome::Running => {
                debug_assert!(false, "only a run that is over is reported");
            }
        }
    }

    fn describe(&self, id: RunId) -> LoggedRun {
        LoggedRun {
            due: id.due().seconds().0,
            date: self.schedule.date(id.due().seconds()),
            attempt: id.attempt(),
            is_triggered: id.is_trigger(),
        }
    }
}

/// Rewrites the error of a store that saves no results. The user hasn't set `idempotent`, so the
/// error names the option that needs it.
fn blame_schedule(error: LockError) -> LockError {
    match error {
        LockError::InvalidOption {
            option: "idempotent",
            reason,
        } => invalid(
            "schedule",
            format!("a job has to save the outcome of each run, and {reason}"),
        ),
        error => error,
    }
}

/// Returns the value that the jobs of a lock manager share, and makes it if there is none. `all` has
/// the values with the number of their engine.
fn per_manager<T>(
    all: &Mutex<Vec<(u64, Weak<T>)>>,
    locks: &LockManager,
    make: impl FnOnce() -> T,
) -> Arc<T> {
    let mut all = all.lock();
    all.retain(|(_, value)| value.strong_count() > 0);

    let known = all
        .iter()
        .find(|(engine, _)| *engine == locks.engine.number);
    if let Some(known) = known.and_then(|(_, value)| value.upgrade()) {
        return known;
    }

    let new = Arc::new(make());
    all.push((locks.engine.number, Arc::downgrade(&new)));
    new
}
