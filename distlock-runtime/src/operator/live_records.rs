//! Rejects the keys for which `forget` is the wrong method: those of jobs and of marks.

use crate::base::text::OneLine;
use crate::store::MARK_SUFFIX;
use crate::types::advice::Advice;
use crate::types::key::{Key, invalid};
use crate::types::reserved::{JOB_SUFFIX, is_own_record, is_scheduled};
use crate::{LockError, LockManager};

impl LockManager {
    /// Fails if `key` holds a mark, or a record of an existing job. For example,
    /// `report:acme@status` may hold the state of the job `report:acme`.
    pub(super) async fn reject_live_record(&self, key: &Key) -> Result<(), LockError> {
        let key = key.as_str();
        if key.ends_with(MARK_SUFFIX) && self.own_record(key).await?.is_some() {
            let reason = format!(
                "the key holds a mark; to clear a key that is in doubt, omit `{MARK_SUFFIX}` and {}",
                Advice::ForgetDoubt
            );
            return Err(invalid(key.to_owned(), reason));
        }

        let Some(job) = possible_job(key) else {
            return Ok(());
        };
        if self.own_record(key).await?.is_none() {
            return Ok(());
        }

        let state = self.own_record(&format!("{job}@status")).await?;
        if state.is_some_and(|state| is_scheduled(&state, None)) {
            let reason = format!(
                "the key holds a record that the job `{}` needs; to remove that job, {}",
                OneLine(job),
                Advice::RemoveJob
            );
            return Err(invalid(key.to_owned(), reason));
        }
        Ok(())
    }

    /// Fails if `key` is the key of a job.
    pub(super) async fn reject_job(&self, key: &Key) -> Result<(), LockError> {
        match self.job_status(key.as_str()).await {
            Ok(Some(_)) => {
                let reason = format!(
                    "the key belongs to a job, and has no saved result; to remove the job, {}",
                    Advice::RemoveJob
                );
                Err(invalid(key.as_str().to_owned(), reason))
            }
            Err(error) if error.is_transient() => Err(error),
            // Treat a permanent error as "no such job". Most keys aren't jobs, and the caller might
            // lack permission to read job states.
            Ok(None) | Err(_) => Ok(()),
        }
    }

    /// Returns the value of `key` if it is one of distlock's own records.
    async fn own_record(&self, key: &str) -> Result<Option<String>, LockError> {
        self.engine.migrated().await?;
        let stored = self
            .engine
            .stored_value(key, self.operator_timeout())
            .await?;
        Ok(stored.filter(|stored| is_own_record(stored)))
    }
}

/// Returns the job's key, if `key` is named like one of a job's records.
fn possible_job(key: &str) -> Option<&str> {
    if let Some(job) = key.strip_suffix(JOB_SUFFIX) {
        return Some(job);
    }

    let (job, end) = key.rsplit_once('@')?;
    (end == "status" || end.starts_with(|it: char| it.is_ascii_digit())).then_some(job)
}
