//! `LockManager::job_status` and `LockManager::jobs`, which report the status of jobs to operators.
//! Neither method acquires a lock or writes to the store.

use std::time::{Duration, SystemTime};

use futures_util::{StreamExt, TryStreamExt, stream};

use super::run::{JobOutcome, Run};
use super::state::{JobProblem, State, StateRecord, Wait};
use super::time::{Millis, Seconds};
use super::value::{Format, SharedValue};
use crate::base::erased::sort_by;
use crate::types::reserved::JOB_SUFFIX;
use crate::{LockError, LockManager};

/// How long an operator's request is retried.
pub(super) const PATIENCE: Duration = Duration::from_secs(5);

/// The number of jobs that `jobs` reads concurrently.
const CONCURRENT_READS: usize = 16;

/// The status of a scheduled job, including its recent runs and its next due time.
///
/// The strings in this struct come from the store, so escape them before you display them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobStatus {
    /// The job's key.
    pub key: String,
    /// The reason why the job needs attention, if there is one.
    ///
    /// A job needs attention if a due time has passed without a successful run, or if a run is
    /// hanging. A pause, a failed attempt that will be retried and a failed triggered run aren't
    /// treated as problems.
    pub problem: Option<JobProblem>,
    /// The schedule that is in use, such as `every 3600s` or `0 2 * * * in Europe/Berlin`.
    pub schedule: String,
    /// The schedule's next due time, even if the job is paused or no replica is running.
    ///
    /// For a cron expression, this requires the `cron` feature.
    pub next_due: Option<SystemTime>,
    /// The next due time, formatted as a date in the schedule's time zone, such as
    /// `2027-01-04T02:00:00+01:00[Europe/Berlin]`.
    pub next_due_date: Option<String>,
    /// Whether the job is overdue, according to [`problem`](Self::problem).
    ///
    /// This is also `true` if the job is hanging and isn't paused.
    pub is_overdue: bool,
    /// Whether the current run has been in progress for longer than one period.
    pub is_hanging: bool,
    /// The current pause, if the job is paused.
    pub pause: Option<JobPause>,
    /// How often the replicas [poll for triggers](crate::LockManagerBuilder::trigger_poll), or
    /// `None` if they don't poll.
    pub trigger_poll: Option<Duration>,
    /// The run that is in progress, if there is one.
    pub running: Option<JobRunStatus>,
    /// The triggered run that is waiting to start, if there is one.
    pub queued: Option<JobRunStatus>,
    /// The last 20 runs and skips, most recent first.
    pub history: Vec<JobRunStatus>,
    /// The due time of the last run that finished.
    ///
    /// A triggered run that fails, or that redoes an older period, appears only in the
    /// [`history`](Self::history).
    pub last_due: Option<SystemTime>,
    /// When the last run finished.
    pub last_end: Option<SystemTime>,
    /// The first 500 characters of the last run's error, if that run failed. Each URL in it is
    /// reduced to its scheme and host.
    pub last_error: Option<String>,
    /// When the last successful run finished.
    pub last_success: Option<SystemTime>,
}

/// The status of one run of a job, or of a series of skipped due times.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobRunStatus {
    /// The run's due time.
    ///
    /// For a triggered run, this is the time of the trigger, or the due time that the run redoes.
    pub due: SystemTime,
    /// The attempt number, starting at 1.
    pub attempt: u32,
    /// Whether an operator triggered the run.
    pub is_triggered: bool,
    /// The progress or outcome of the run.
    pub outcome: JobOutcome,
    /// The replica that started the run, as `host/pid` or the name that its process has set.
    ///
    /// For a queued run, this is the process that triggered it.
    pub owner: Option<String>,
    /// When the run started, according to its replica's clock.
    ///
    /// Older versions of distlock don't save `start`, `owner` or `duration`.
    pub start: Option<SystemTime>,
    /// How long the run took, or how long it has been running. `None` if the run was interrupted.
    pub duration: Option<Duration>,
    /// The first 160 characters of a failed run's error, or the reason why the run was skipped.
    pub reason: Option<String>,
    /// The number of consecutive due times that were skipped for this reason, ending with `due`.
    ///
    /// This is 1 if the run wasn't skipped.
    pub count: u64,
}

/// Information about a job's [pause](LockManager::pause_job).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobPause {
    /// The process that paused the job.
    pub owner: String,
    /// When the pause began.
    pub since: SystemTime,
    /// When the pause ends, or `None` if it lasts until the job is resumed.
    pub until: Option<SystemTime>,
}

/// # Inspect jobs
impl LockManager {
    /// Returns the status of the [scheduled job](crate::LockRequest::schedule) with the given key,
    /// or `None` if no process has scheduled it.
    ///
    /// If a process crashes during a run, the run is reported as in progress until its lease
    /// expires.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`status`](Self::status).
    ///
    /// # Cancel safety
    ///
    /// You can drop the future at any time.
    pub async fn job_status(&self, key: impl Into<String>) -> Result<Option<JobStatus>, LockError> {
        let key = key.into();
        // A key that is too long, or a store that saves no results, can't have a job.
        let Ok(record) = StateRecord::new(self, &key, PATIENCE) else {
            return Ok(None);
        };

        let mut state = record.read().await?;
        if !state.is_job() {
            return Ok(None);
        }

        self.check_running(&key, &mut state).await?;
        let wait = self.find_wait(&key, &state).await?;
        Ok(Some(JobStatus::new(key, &state, wait)))
    }

    /// Checks whether a job that appears overdue is actually waiting for its lock. A waiting
    /// replica can be detected because it holds the run's outer lock (`<job>@<due>`).
    async fn find_wait(&self, job: &str, state: &State) -> Result<Wait, LockError> {
        let health = state.health(None, Wait::None, Millis::now());
        if health.problem() == Some(JobProblem::Overdue)
            && let Some(id) = health.expected_run()
            && self.status(id.key(job)).await?.is_held()
        {
            return Ok(Wait::ForLock);
        }
        Ok(Wait::None)
    }

    /// Corrects `state` if it shows a run as in progress that has actually finished or been
    /// interrupted.
    pub(super) async fn check_running(
        &self,
        job: &str,
        state: &mut State,
    ) -> Result<(), LockError> {
        let Some(id) = state.running.as_ref().map(|run| run.id) else {
            return Ok(());
        };

        let call = self.status(id.key(job)).await?;
        if call.result.is_some() {
            let saved = SharedValue::new(self, &id.key(job), PATIENCE)?;
            state.record(&Run::parse_outcome(id, &saved.read().await?.value));
        } else if !call.is_held() {
            state.interrupt();
        }
        Ok(())
    }

    /// Returns the status of every job whose key starts with `prefix`, sorted by key.
    ///
    /// A job stays in this list for up to a year after its last replica has stopped, unless you
    /// [remove](Self::remove_job) it. If something else has overwritten a job's state, the job is
    /// listed with [`JobProblem::Unreadable`] and no other details.
    ///
    /// # Errors
    ///
    /// Returns [`LockError::Store`] if the store is unreachable or can't list its results.
    ///
    /// # Cancel safety
    ///
    /// You can drop the future at any time.
    pub async fn jobs(&self, prefix: &str) -> Result<Vec<JobStatus>, LockError> {
        self.engine.migrated().await?;

        let mut keys = self
            .store()
            .list_results(prefix, JOB_SUFFIX, self.operator_timeout())
            .try_concat()
            .await
            .map_err(|source| self.engine.store_error("list the jobs", 1, source))?;

        for key in &mut keys {
            key.truncate(key.strip_suffix(JOB_SUFFIX).unwrap_or(key).len());
        }
        sort_by(&mut keys, Ord::cmp);

        let read = |key: String| async move {
            match self.job_status(&key).await {
                Err(error) if is_of_one_job(&error) => Ok(Some(JobStatus::unreadable(key))),
                status => status,
            }
        };
        let jobs: Vec<_> = stream::iter(keys)
            .map(read)
            .buffered(CONCURRENT_READS)
            .try_collect()
            .await?;
        Ok(jobs.into_iter().flatten().collect())
    }
}

/// Returns whether an error concerns the records of one job, rather than the store as a whole.
fn is_of_one_job(error: &LockError) -> bool {
    match error {
        LockError::Store { source, .. } => source.is_foreign(),
        LockError::DifferentRequest { .. } | LockError::InvalidKey { .. } => true,
        _ => false,
    }
}

impl JobStatus {
    fn unreadable(key: String) -> JobStatus {
        let empty = State::parse(serde_json::Value::Null);
        JobStatus {
            problem: Some(JobProblem::Unreadable),
            is_overdue: false,
            ..JobStatus::new(key, &empty, Wait::None)
        }
    }

    fn new(key: String, state: &State, wait: Wait) -> JobStatus {
        let now = Millis::now();
        let time = |seconds: Option<Seconds>| seconds?.millis().to_system_time();
        let health = state.health(None, wait, now);
        let problem = health.problem();
        let (text, schedule) = health.schedule().unzip();
        let next_due = schedule.and_then(|schedule| schedule.next(now.seconds()));

        let pause = state.pause_at(now).map(|pause| JobPause {
            owner: pause.owner.clone(),
            since: pause
                .since
                .to_system_time()
                .unwrap_or(SystemTime::UNIX_EPOCH),
            until: pause.until.and_then(Millis::to_system_time),
        });

        let is_hanging = problem == Some(JobProblem::Hanging);
        let last = state.last.as_ref();
        JobStatus {
            key,
            problem,
            schedule: text.unwrap_or(&state.schedule).to_owned(),
            next_due: time(next_due),
            next_due_date: schedule
                .zip(next_due)
                .map(|(schedule, due)| schedule.date(due)),
            is_overdue: problem == Some(JobProblem::Overdue) || is_hanging && pause.is_none(),
            is_hanging,
            pause,
            trigger_poll: state.trigger_poll,
            running: state.running.as_ref().map(JobRunStatus::new),
            queued: state.trigger.as_ref().map(JobRunStatus::new),
            history: state.history.iter().rev().map(JobRunStatus::new).collect(),
            last_due: last.and_then(|run| run.id.due().to_system_time()),
            last_end: time(last.and_then(|run| run.ended)),
            last_error: last.and_then(|run| run.error.clone()),
            last_success: time(state.success.as_ref().and_then(|run| run.ended)),
        }
    }
}

impl JobRunStatus {
    pub(super) fn new(run: &Run) -> JobRunStatus {
        let duration = match (run.outcome, run.start) {
            (JobOutcome::Running, Some(start)) => Some(Millis::now().since(start)),
            _ => run.took,
        };
        JobRunStatus {
            due: run
                .id
                .due()
                .to_system_time()
                .unwrap_or(SystemTime::UNIX_EPOCH),
            attempt: run.id.attempt(),
            is_triggered: run.id.is_trigger(),
            outcome: run.outcome,
            owner: run.owner.as_deref().map(str::to_owned),
            start: run.start.and_then(Millis::to_system_time),
            duration,
            reason: run.error.clone(),
            count: run.count,
        }
    }
}
