//! Reads and writes a job's state in the store, along with the job's entry in the list of jobs.

use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;

use super::{Repair, State};
use crate::base::sync::Mutex;
use crate::call::Purpose;
use crate::jobs::Schedule;
use crate::jobs::run::Run;
use crate::jobs::time::{Millis, Seconds};
use crate::jobs::value::{Seen, SharedValue};
use crate::types::reserved::JOB_SUFFIX;
use crate::{LockError, LockManager};

/// The length of an [`era`]. It is well below the 365 days for which a record is kept.
const ERA_SECS: u64 = 100 * 24 * 60 * 60;

/// Access to the state of one job.
pub(in crate::jobs) struct StateRecord {
    state: SharedValue<State>,
    listed: SharedValue<Value>,
    /// The state after the last successful change. It is used to detect that the store has lost
    /// writes.
    latest: Mutex<Option<Arc<Seen<State>>>>,
}

/// The result of changing the state.
pub(in crate::jobs) struct Changed<T> {
    pub(in crate::jobs) output: T,
    /// The entries that the change added to the history. They are returned only to this process, so
    /// each entry is reported once.
    pub(in crate::jobs) added: Vec<Run>,
    /// Set if the change has also [repaired](State::repair) the state.
    pub(in crate::jobs) repair: Option<Repair>,
}

impl StateRecord {
    /// Creates the record without sending a request. Later requests are retried for `patience`
    /// after transient errors.
    pub(in crate::jobs) fn new(
        locks: &LockManager,
        job: &str,
        patience: Duration,
    ) -> Result<StateRecord, LockError> {
        let state = SharedValue::new(locks, &format!("{job}@status"), patience)?;
        Ok(StateRecord {
            // An older version that crashed while it replaced the state may have left it only under
            // this key.
            state: state.with_backup(&format!("{job}@copy"))?,
            listed: SharedValue::new(locks, &format!("{job}{JOB_SUFFIX}"), patience)?,
            latest: Mutex::default(),
        })
    }

    /// Reads the state, and writes nothing.
    pub(in crate::jobs) async fn read(&self) -> Result<State, LockError> {
        let mut state = self.state.read().await?.value.clone();
        state.apply_time(Seconds::now());
        Ok(state)
    }

    /// Calls `look` with the state that was cached after the last change. Doesn't send a request.
    pub(in crate::jobs) fn with_latest<T>(&self, look: impl FnOnce(&State) -> T) -> Option<T> {
        let latest = self.latest.lock().clone()?;
        Some(look(&latest.value))
    }

    /// Applies the outcome of another replica's run to the latest state, without a request. Returns
    /// `false` if the state has to be read instead.
    pub(in crate::jobs) fn infer(&self, schedule: &Schedule, run: &Run) -> bool {
        let after = self.with_latest(|state| state.after_success(schedule, run, Millis::now()));
        let Some(after) = after.flatten() else {
            return false;
        };

        *self.latest.lock() = Some(Arc::new(Seen::inferred(after)));
        self.state.mark_stale();
        true
    }

    /// Changes the state, as [`SharedValue::change`] does.
    pub(in crate::jobs) async fn change<T: Send>(
        &self,
        purpose: Purpose<'_>,
        mut change: impl FnMut(&mut State) -> Result<T, LockError> + Send,
    ) -> Result<Changed<T>, LockError> {
        // Take this snapshot before the first request. If a reply is then older than the snapshot,
        // the store must have lost writes.
        let latest = self.latest.lock().clone();
        let change = |state: &mut State| {
            let repair = latest.as_ref().and_then(|it| state.repair(&it.value));
            state.apply_time(Seconds::now());
            let output = change(state)?;

            Ok(Changed {
                output,
                added: std::mem::take(&mut state.added),
                // If the job has been stopped, `change` may have removed it again right after the
                // repair. In that case, there is no repair to report.
                repair: if state.is_job() { repair } else { None },
            })
        };

        let changed = self.state.change(purpose, change).await?;
        *self.latest.lock() = self.state.seen();
        Ok(changed)
    }

    /// Adds the job to the list of jobs, unless it was already added in the current 100-day era.
    pub(in crate::jobs) async fn list(&self) -> Result<(), LockError> {
        let write_era = |saved: &mut Value| {
            *saved = era().into();
            Ok(())
        };
        self.listed.change(Purpose::Progress, write_era).await
    }

    /// Takes a removed job off the list of jobs.
    pub(in crate::jobs) async fn unlist(&self) -> Result<(), LockError> {
        let deleted = self.listed.delete().await;

        // If a replica restored the job in the meantime, it may be relying on the entry that we
        // just deleted, so add the entry again. Do this even after an error, because an unanswered
        // deletion may have succeeded.
        if self.read().await?.is_job() {
            self.list().await?;
        }
        deleted.map(drop)
    }
}

/// Returns the number of the current period of 100 days. A job saves its records again in each era,
/// so that they never expire while it is scheduled.
pub(in crate::jobs) fn era() -> u64 {
    Seconds::now().0 / ERA_SECS
}
