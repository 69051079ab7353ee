//! What operators see of a job: `LockManager::job_status` and `LockManager::jobs`. Reading it takes
//! no lock, and writes nothing.

use std::time::{Duration, SystemTime};

use futures_util::{StreamExt, TryStreamExt, stream};

use super::record::Record;
use super::run::{JobOutcome, Run};
use super::state::{LISTED, State, StateRecord};
use super::{Schedule, now};
use crate::clock::{from_unix_millis, unix_millis};
use crate::{LockError, LockManager};

/// How long an operator's request is repeated, and the timeout for each page of the list.
pub(super) const PATIENCE: Duration = Duration::from_secs(5);

/// The number of jobs that `jobs` reads at once.
const CONCURRENT_READS: usize = 16;

/// Describes a scheduled job: its runs, and when it is due next. Its texts come from the store:
/// escape them before you show them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobStatus {
    /// The job's key.
    pub key: String,
    /// The schedule of the replica that has last started or run the job, such as `every 3600s` or
    /// `0 2 * * * in Europe/Berlin`.
    pub schedule: String,
    /// The next due time of that schedule, whether or not a replica is up or the job is paused. For
    /// a cron expression, this needs the Cargo feature `cron`.
    pub next_due: Option<SystemTime>,
    /// The next due time as a date in the schedule's time zone, such as
    /// `2027-01-04T02:00:00+01:00[Europe/Berlin]`.
    pub next_due_date: Option<String>,
    /// Whether two due times have passed that no replica has come to, or a run is unfinished at its
    /// next due time. A paused job isn't overdue.
    pub is_overdue: bool,
    /// Whether the run in progress has outlasted its next due time. A triggered run may take one
    /// period.
    pub is_hanging: bool,
    /// The pause that is in force.
    pub pause: Option<JobPause>,
    /// The run in progress.
    pub running: Option<JobRunStatus>,
    /// The triggered run that hasn't started yet.
    pub queued: Option<JobRunStatus>,
    /// The last 20 runs and skips, the latest first.
    pub history: Vec<JobRunStatus>,
    /// When the last run that has ended was due.
    pub last_due: Option<SystemTime>,
    /// When the last run ended.
    pub last_end: Option<SystemTime>,
    /// The first 500 characters of the last run's error, if that run failed.
    pub last_error: Option<String>,
    /// When the last successful run ended.
    pub last_success: Option<SystemTime>,
}

/// Describes one run of a job, or due times that were skipped.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobRunStatus {
    /// When the run was due, or was triggered.
    pub due: SystemTime,
    /// The number of the attempt, from 1.
    pub attempt: u32,
    /// Whether an operator has triggered the run.
    pub is_triggered: bool,
    /// How far the run has come.
    pub outcome: JobOutcome,
    /// The replica of the run: `host/pid`, or the name that its process has set. For a queued run,
    /// this is the process that has triggered it.
    pub owner: Option<String>,
    /// When the run started, by the clock of its replica. An older version of distlock saves
    /// neither this, nor `owner` and `duration`.
    pub start: Option<SystemTime>,
    /// How long the run took, or has taken so far. `None` if it was interrupted.
    pub duration: Option<Duration>,
    /// The first 160 characters of a failed run's error, or why the run was skipped.
    pub reason: Option<String>,
    /// The number of due times in a row that were skipped for this reason, up to `due`. It is 1 for
    /// any other outcome.
    pub count: u64,
}

/// Describes the [pause](LockManager::pause_job) of a job.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobPause {
    /// The process that has paused the job.
    pub owner: String,
    /// When the pause began.
    pub since: SystemTime,
    /// When the pause ends. `None` if it lasts until somebody resumes the job.
    pub until: Option<SystemTime>,
}

impl LockManager {
    /// Describes the [scheduled job](crate::LockRequest::schedule) with this key. Returns `None` if
    /// no process has scheduled it.
    ///
    /// A run whose process has crashed counts as in progress until its lease has ended.
    ///
    /// # Errors
    ///
    /// Those of [`status`](Self::status).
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
        let is_unfinished = self.check_running(&key, &mut state).await?;
        Ok(Some(JobStatus::new(key, &state, is_unfinished)))
    }

    /// Corrects `state` if its run in progress is over, and no replica has recorded that yet.
    /// Returns whether that run has no outcome, although its next due time has come.
    pub(super) async fn check_running(
        &self,
        job: &str,
        state: &mut State,
    ) -> Result<bool, LockError> {
        let Some(Run { id, overrun, .. }) = state.running else {
            return Ok(false);
        };
        let call = self.status(id.key(job)).await?;
        if call.result.is_some() {
            let saved = Record::new(self, id.key(job), Duration::ZERO, PATIENCE)?;
            state.end_run(&Run::parse_outcome(id, &saved.read().await?));
            return Ok(false);
        }
        if !call.is_held() {
            state.interrupt();
        }
        Ok(overrun.is_some_and(|overrun| overrun <= now()))
    }

    /// Returns the status of each job whose key begins with `prefix`, sorted by key. A job stays in
    /// this list for up to a year after its last replica has ended.
    ///
    /// # Errors
    ///
    /// [`LockError::Store`] if the store can't be reached, or can't list its results.
    ///
    /// # Cancel safety
    ///
    /// You can drop the future at any time.
    pub async fn jobs(&self, prefix: &str) -> Result<Vec<JobStatus>, LockError> {
        let mut keys = self
            .store()
            .list_results(prefix, LISTED, PATIENCE)
            .try_concat()
            .await
            .map_err(|source| LockError::store("list the jobs", source))?;
        for key in &mut keys {
            key.truncate(key.trim_end_matches(LISTED).len());
        }
        keys.sort_unstable();
        let jobs: Vec<_> = stream::iter(keys)
            .map(|key| self.job_status(key))
            .buffered(CONCURRENT_READS)
            .try_collect()
            .await?;
        Ok(jobs.into_iter().flatten().collect())
    }
}

impl JobStatus {
    fn new(key: String, state: &State, is_unfinished: bool) -> JobStatus {
        let time = |seconds: Option<u64>| from_unix_millis(seconds?.saturating_mul(1_000));
        let schedule = Schedule::parse(&state.schedule);
        let next_due = schedule.as_ref().and_then(|schedule| schedule.next(now()));
        let is_unattended = schedule
            .as_ref()
            .is_some_and(|schedule| state.is_unattended(schedule, now()));
        let pause = state.pause_at(unix_millis()).map(|pause| JobPause {
            owner: pause.owner.clone(),
            since: from_unix_millis(pause.since).unwrap_or(SystemTime::UNIX_EPOCH),
            until: pause.until.and_then(from_unix_millis),
        });
        let last = state.last.as_ref();
        JobStatus {
            key,
            schedule: state.schedule.clone(),
            next_due: time(next_due),
            next_due_date: schedule
                .zip(next_due)
                .map(|(schedule, due)| schedule.date(due)),
            is_overdue: pause.is_none() && (is_unattended || is_unfinished),
            is_hanging: is_unfinished && state.running.is_some(),
            pause,
            running: state.running.as_ref().map(JobRunStatus::new),
            queued: state.trigger.as_ref().map(JobRunStatus::new),
            history: state.history.iter().rev().map(JobRunStatus::new).collect(),
            last_due: last.and_then(|run| from_unix_millis(run.id.millis())),
            last_end: time(last.and_then(|run| run.ended)),
            last_error: last.and_then(|run| run.error.clone()),
            last_success: time(state.success.as_ref().and_then(|run| run.ended)),
        }
    }
}

impl JobRunStatus {
    pub(super) fn new(run: &Run) -> JobRunStatus {
        let took = match (run.outcome, run.start) {
            (JobOutcome::Running, Some(start)) => Some(unix_millis().saturating_sub(start)),
            _ => run.took,
        };
        JobRunStatus {
            due: from_unix_millis(run.id.millis()).unwrap_or(SystemTime::UNIX_EPOCH),
            attempt: run.id.attempt(),
            is_triggered: run.id.is_trigger(),
            outcome: run.outcome,
            owner: run.owner.clone(),
            start: run.start.and_then(from_unix_millis),
            duration: took.map(Duration::from_millis),
            reason: run.error.clone(),
            count: run.count,
        }
    }
}
