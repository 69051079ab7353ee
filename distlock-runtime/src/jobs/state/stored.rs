//! The place of a job's state in the store, and the job's entry in the list of jobs.

use std::time::Duration;

use super::State;
use crate::call::Purpose;
use crate::jobs::now;
use crate::jobs::record::Record;
use crate::jobs::run::Run;
use crate::options::Options;
use crate::{LockError, LockManager};

/// The suffix of the key that lists a job.
pub(in crate::jobs) const LISTED: &str = "%distlock.job";

/// The length of an [`era`]. It is well below the 365 days for which a record is kept.
const ERA_SECS: u64 = 100 * 24 * 60 * 60;

/// Access to the state of one job.
pub(in crate::jobs) struct StateRecord {
    state: Record,
    listed: Record,
}

impl StateRecord {
    /// Sends nothing. Requests are repeated for `patience` after transient errors.
    pub(in crate::jobs) fn new(
        locks: &LockManager,
        job: &str,
        patience: Duration,
    ) -> Result<StateRecord, LockError> {
        let record =
            |suffix| Record::new(locks, format!("{job}{suffix}"), Options::MAX_KEEP, patience);
        Ok(StateRecord {
            // An older version deletes the state to replace it, and keeps a copy meanwhile.
            state: record("@status")?.with_backup(format!("{job}@copy"))?,
            listed: record(LISTED)?,
        })
    }

    pub(in crate::jobs) async fn read(&self) -> Result<State, LockError> {
        let mut state = State::parse(&self.state.read().await?);
        state.expire_trigger(now());
        Ok(state)
    }

    /// Changes the state, as [`Record::change`] does. Also returns the entries that this has added
    /// to the history. No other process gets these, so each is reported once.
    pub(in crate::jobs) async fn change<T>(
        &self,
        purpose: Purpose,
        mut change: impl FnMut(&mut State) -> Result<T, LockError>,
    ) -> Result<(T, Vec<Run>), LockError> {
        let change = |saved: &mut _| {
            let old = State::parse(saved);
            let mut state = old.clone();
            state.expire_trigger(now());
            let output = change(&mut state)?;
            if state != old {
                state.write(saved);
            }
            Ok((output, state.added))
        };
        self.state.change(purpose, change).await
    }

    /// Puts the job on the list of jobs, unless it was put there in this era.
    pub(in crate::jobs) async fn list(&self) -> Result<(), LockError> {
        self.listed.read().await?;
        let write_era = |saved: &mut serde_json::Value| {
            *saved = era().into();
            Ok(())
        };
        self.listed.change(Purpose::Progress, write_era).await
    }
}

/// Returns the number of the current period of 100 days. A job saves its records again in each era,
/// so that they never expire while it is scheduled.
pub(in crate::jobs) fn era() -> u64 {
    now() / ERA_SECS
}
