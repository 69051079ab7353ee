//! Keeps a due time from running after a later one.
//!
//! Each run saves its due time before it starts, under the job's lock. A run that finds a later one
//! there is skipped.
//!
//! That later due time may be in the future of this replica's clock. Then either another replica's
//! clock is ahead, or a clock was ahead and has been corrected. In the first case the other replica
//! goes on running the job, so the saved time changes within a period. If it doesn't, this
//! replica's clock counts, because the job would otherwise sleep until that time. Each process
//! measures that period anew. So a time that is further ahead than clocks may differ counts only
//! once this process has seen it change.

use std::time::Duration;

use super::records::{STARTED, number};
use super::schedule::MAX_SKEW;
use super::{Job, now};
use crate::LockError;
use crate::clock::Time;

/// How late the other replica's next run may start.
const MARGIN: Duration = Duration::from_secs(5);

/// A run whose due time was in the future when this replica learned of it.
#[derive(Default)]
pub(super) struct FutureRun {
    due: u64,
    /// Until when it keeps earlier due times from running.
    counts_until: Option<Time>,
}

impl Job {
    /// Saves that the run for `due` starts. Returns `false` if a later one has started. The caller
    /// holds the job's lock.
    pub(super) async fn start_run(&self, due: u64) -> Result<bool, LockError> {
        let started = self
            .records
            .read(STARTED)
            .await?
            .and_then(|started| started.as_u64());
        // Processes of an older version write only the status. One that has crashed while writing
        // it must not hold up this run.
        let ended = self
            .records
            .try_status()
            .await
            .and_then(|status| number(&status, "/last/due"));
        if started
            .max(ended)
            .is_some_and(|latest| latest > due && self.run_counts(latest))
        {
            return Ok(false);
        }
        self.records.replace(STARTED, due.into()).await?;
        Ok(true)
    }

    /// Whether the run for `due` keeps earlier due times from running.
    fn run_counts(&self, due: u64) -> bool {
        self.track_run(due);
        due <= now()
            || self
                .future_run
                .lock()
                .counts_until
                .is_some_and(|until| Time::now() < until)
    }

    /// Starts the period for which a run counts, if it is in the future and new to this process.
    pub(super) fn track_run(&self, due: u64) {
        let mut run = self.future_run.lock();
        if due > now() && run.due != due {
            let is_credible = run.due != 0 || due <= now() + MAX_SKEW.as_secs();
            let period = Duration::from_secs(self.schedule.next(due).unwrap_or(due) - due);
            *run = FutureRun {
                due,
                counts_until: is_credible.then(|| Time::after(period + MARGIN)),
            };
        }
    }

    /// Notes that this replica has reached `due` by a clock that has since been set back.
    pub(super) fn forget_future_run(&self, due: u64) {
        *self.future_run.lock() = FutureRun {
            due,
            counts_until: None,
        };
    }
}
