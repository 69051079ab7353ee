//! The API for operators: `LockManager::job_status` and `LockManager::jobs`.

use std::time::{Duration, SystemTime};

use futures_util::TryStreamExt;

use super::records::{LISTED, Records, number, text};
use super::{Schedule, now};
use crate::clock::from_unix_millis;
use crate::options::Options;
use crate::{LockError, LockManager};

/// The timeout for each page of the list, and the `wait` for a status that is being replaced.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Describes when a scheduled job last ran, and when it is due next. Its texts come from the store:
/// escape them before you show them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct JobStatus {
    /// The job's key.
    pub key: String,
    /// The schedule of the replica that has last started or run the job, such as `every 3600s` or
    /// `0 2 * * * in Europe/Berlin`.
    pub schedule: String,
    /// The next due time of that schedule, whether or not a replica is up. For a cron expression,
    /// this needs the Cargo feature `cron`.
    pub next_due: Option<SystemTime>,
    /// The next due time as a date in the schedule's time zone, such as
    /// `2027-01-04T02:00:00+01:00[Europe/Berlin]`.
    pub next_due_date: Option<String>,
    /// Whether two due times have passed since the last outcome. Then no replica is up, or a run is
    /// taking long.
    pub is_overdue: bool,
    /// When the last run that has ended was due.
    pub last_due: Option<SystemTime>,
    /// When the last run ended.
    pub last_end: Option<SystemTime>,
    /// The first 500 characters of the last run's error, if that run failed.
    pub last_error: Option<String>,
    /// When the last successful run ended.
    pub last_success: Option<SystemTime>,
}

impl LockManager {
    /// Tells when the [scheduled job](crate::LockRequest::schedule) with this key last ran, and
    /// when it is due next. Returns `None` if no process has scheduled it.
    ///
    /// The status is written after a run's outcome, so it misses a run whose process crashes in
    /// between.
    ///
    /// # Errors
    ///
    /// Those of [`status`](Self::status).
    ///
    /// # Cancel safety
    ///
    /// You can drop the future at any time.
    pub async fn job_status(&self, key: impl Into<String>) -> Result<Option<JobStatus>, LockError> {
        let records = Records {
            locks: self.clone(),
            name: key.into(),
            options: Options::new().wait(TIMEOUT),
        };
        // Reading a record that doesn't exist takes its lock, so check without a lock first.
        if !records.has_status().await? {
            return Ok(None);
        }
        let Some(status) = records.status().await? else {
            return Ok(None);
        };
        let time = |seconds: Option<u64>| from_unix_millis(seconds?.saturating_mul(1_000));
        let schedule = text(&status, "/schedule").unwrap_or_default();
        let parsed = Schedule::parse(&schedule);
        let next_due = parsed.as_ref().and_then(|schedule| schedule.next(now()));
        let reached = number(&status, "/reached")
            .max(number(&status, "/since"))
            .unwrap_or(0);
        let is_overdue = parsed
            .as_ref()
            .and_then(|schedule| schedule.after(reached).nth(1))
            .is_some_and(|due| due <= now());
        Ok(Some(JobStatus {
            is_overdue,
            key: records.name,
            schedule,
            next_due: time(next_due),
            next_due_date: parsed
                .zip(next_due)
                .map(|(schedule, due)| schedule.date(due)),
            last_due: time(number(&status, "/last/due")),
            last_end: time(number(&status, "/last/ended")),
            last_error: text(&status, "/last/error"),
            last_success: time(number(&status, "/success/ended")),
        }))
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
        let keys = self
            .store()
            .list_results(prefix, LISTED, TIMEOUT)
            .try_concat()
            .await
            .map_err(|source| LockError::store("list the jobs", source))?;
        let mut jobs = Vec::new();
        for key in keys {
            if let Some(job) = self.job_status(key.trim_end_matches(LISTED)).await? {
                jobs.push(job);
            }
        }
        jobs.sort_by(|a, b| a.key.cmp(&b.key));
        Ok(jobs)
    }
}
