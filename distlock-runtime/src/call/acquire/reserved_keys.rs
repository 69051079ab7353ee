//! Prevents the application's calls from using the keys of distlock's own records.
//!
//! For example, the job `report:acme` stores its state under `report:acme@status`. A call for the
//! tenant `acme@status` would use the same key. The call's lock would block the job's writes, and
//! the call's result would stop the job.
//!
//! If a call's keys look like a job's records, the call reads that job's state once, as part of its
//! `wait`. The keys are accepted if that read fails, or if a call has already saved a result under
//! them or left them in doubt. A program without the `cron` feature treats every second as a due
//! time of a cron job, and one without the `idempotent` feature doesn't check at all.

use std::time::Duration;

use super::result_poll::read_until;
use crate::LockError;
use crate::admission::Lane;
use crate::base::clock::Time;
use crate::base::erased::join_all;
use crate::base::text::OneLine;
use crate::call::Engine;
use crate::call::at_most_once::mark_key;
use crate::request::{Request, key_only};
use crate::store::is_cleared_mark;
use crate::types::key::{Key, invalid};
use crate::types::reserved::{is_always_reserved, is_own_record, is_scheduled, job_of};

/// Returns whether any of the keys looks reserved, which is rare. This doesn't contact the store.
pub(super) fn may_collide(request: &Request) -> bool {
    let mut keys = request.keys.iter().map(Key::as_str);
    keys.any(|key| is_always_reserved(key) || job_of(key).is_some())
        && !request.settings.origin.uses_own_record()
}

impl Engine {
    /// Fails if any of the request's keys is reserved.
    pub(crate) async fn ensure_not_reserved(&self, request: &Request) -> Result<(), LockError> {
        let timeout = request.settings.command_timeout;
        let keys = || request.keys.iter().map(Key::as_str);
        let read = |key: String, until| async move {
            let Ok(key) = Key::new(key) else {
                return Ok(None);
            };
            read_until(self, request, &key, Lane::New, until).await
        };

        let mut jobs = Vec::new();
        for (job, _) in keys().filter_map(job_of) {
            if !jobs.contains(&job) {
                jobs.push(job);
            }
        }

        // Ignore a failed read. If the cause is an outage, the acquisition will fail too, and will
        // apply the call's own retry settings.
        let until = Time::after(timeout);
        let states = join_all(jobs.iter().map(|job| read(format!("{job}@status"), until)));
        let states: Vec<_> = states.await.into_iter().collect::<Result<_, _>>()?;
        let is_needed = |(job, due)| {
            let found = jobs.iter().zip(&states).find(|(other, _)| **other == job);
            matches!(found, Some((_, Some(state))) if is_scheduled(state, due))
        };

        for key in keys() {
            if !is_always_reserved(key) && !job_of(key).is_some_and(is_needed) {
                continue;
            }

            // A call may have used the key before it was reserved. Retries and operators need the
            // lock to reach that call's result or mark.
            let used = request.result_key().map_or(key, Key::as_str);
            let is_in_use = match self.stored_value(used, timeout).await? {
                Some(stored) => !is_own_record(&stored),
                None => (self.stored_value(&mark_key(used), timeout).await?)
                    .is_some_and(|it| !is_cleared_mark(&it)),
            };
            if !is_in_use {
                let owner = match job_of(key) {
                    Some((job, _)) => format!("the scheduled job `{}`", OneLine(job)),
                    None => "distlock itself".to_owned(),
                };
                let reason =
                    format!("the key is reserved for the records of {owner}; use a different key");
                return Err(invalid(key.to_owned(), reason));
            }
        }
        Ok(())
    }

    /// Reads the value under `key`. An outage is an error, so that it isn't taken for an unused key.
    pub(crate) async fn stored_value(
        &self,
        key: &str,
        timeout: Duration,
    ) -> Result<Option<String>, LockError> {
        match self.store.result(key_only(key, timeout)).await {
            Ok(stored) => Ok(stored),
            Err(error) if error.is_transient() => {
                Err(self.store_error(format!("read `{key}`"), 1, error))
            }
            // The error is permanent, so distlock couldn't use a value under this key either.
            Err(_) => Ok(None),
        }
    }
}
