//! Prevents the application's calls from using the keys of scheduled jobs' records.
//!
//! For example, the job `report:acme` stores its state under `report:acme@status`. A call for the
//! tenant `acme@status` would use the same key. The call's lock would block the job's writes, and
//! the call's result would stop the job.

use super::result_poll::read_within_wait;
use crate::LockError;
use crate::admission::Lane;
use crate::call::Engine;
use crate::request::Request;
use crate::types::key::{Key, invalid};
use crate::types::reserved::{JOB_SUFFIX, job_of};

/// Returns whether any of the keys looks like a job's record, which is rare. This doesn't contact
/// the store.
pub(super) fn may_collide(request: &Request) -> bool {
    let is_suspect = |key: &Key| job_of(key.as_str()).is_some();
    request.keys.iter().any(is_suspect) && !request.settings.origin.uses_own_record()
}

impl Engine {
    /// Fails if any of the request's keys belongs to an existing job.
    pub(crate) async fn ensure_no_job_record(&self, request: &Request) -> Result<(), LockError> {
        for key in request.keys.iter().map(Key::as_str) {
            let Some(job) = job_of(key) else { continue };
            let Ok(entry) = Key::of_own_record(format!("{job}{JOB_SUFFIX}")) else {
                continue;
            };

            // Ignore a failed read. If the cause is an outage, the acquisition will fail too, and
            // will apply the call's own retry settings.
            if read_within_wait(self, request, &entry, Lane::New)
                .await?
                .is_some()
            {
                let reason = "a scheduled job stores its own data under this key";
                return Err(invalid(key.to_owned(), reason));
            }
        }
        Ok(())
    }
}
