//! Ordering of runs: a due time doesn't run after a later one, unless that one came from a wrong
//! clock.
//!
//! Under the job's lock, each run reads `<job>@started`. If that has a later due time, the run is
//! skipped. Otherwise the run saves its own due time there, and starts.
//!
//! # Due times in the future
//!
//! The saved due time may be in the future of this replica's clock, for one of two reasons:
//!
//! - Another replica's clock is ahead. That replica keeps running the job, so the saved time
//!   changes within a period. Earlier due times must not run.
//! - A clock was ahead and has been corrected. The saved time doesn't change. Earlier due times
//!   must run, or the job would be stuck until the saved time.
//!
//! To tell the two apart, a due time in the future blocks runs for only one period and `MARGIN`,
//! from when this process first sees it. A restart begins that period again. So a due time more
//! than `MAX_SKEW` ahead blocks runs only after this process has seen the saved time change.

use std::time::Duration;

use super::records::{STARTED, number};
use super::schedule::MAX_SKEW;
use super::{Job, now};
use crate::LockError;
use crate::clock::Time;

/// The time by which the next run of the other replica may start late.
const MARGIN: Duration = Duration::from_secs(5);

/// The last run whose due time was in the future when this replica learned of it.
#[derive(Default)]
pub(super) struct FutureRun {
    /// The run's due time, or 0 if there has been no such run.
    due: u64,
    /// The time until which the run blocks earlier due times. `None` if it doesn't block them.
    counts_until: Option<Time>,
}

impl Job {
    /// Records that the run for `due` starts. Returns `false`, and records nothing, if a later run
    /// has started. The caller must hold the job's lock.
    pub(super) async fn start_run(&self, due: u64) -> Result<bool, LockError> {
        let started = self
            .records
            .read(STARTED)
            .await?
            .and_then(|started| started.as_u64());
        // Older versions of distlock write only the status, so read that, too. Don't wait for its
        // lock: a process that has crashed while writing it must not delay this run.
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

    /// Returns whether the run for `due` blocks earlier due times.
    fn run_counts(&self, due: u64) -> bool {
        self.track_run(due);
        due <= now()
            || self
                .future_run
                .lock()
                .counts_until
                .is_some_and(|until| Time::now() < until)
    }

    /// Starts the period in which the run for `due` blocks earlier due times, if `due` is in the
    /// future and new to this process.
    pub(super) fn track_run(&self, due: u64) {
        let mut run = self.future_run.lock();
        if due > now() && run.due != due {
            // If `run.due` is set, this process has seen the saved time change.
            let is_credible = run.due != 0 || due <= now() + MAX_SKEW.as_secs();
            let period = Duration::from_secs(self.schedule.next(due).unwrap_or(due) - due);
            *run = FutureRun {
                due,
                counts_until: is_credible.then(|| Time::after(period + MARGIN)),
            };
        }
    }

    /// Keeps the run for `due` from blocking earlier due times. This replica's own clock had
    /// reached `due`, and has since been set back.
    pub(super) fn forget_future_run(&self, due: u64) {
        *self.future_run.lock() = FutureRun {
            due,
            counts_until: None,
        };
    }
}
