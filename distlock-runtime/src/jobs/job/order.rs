//! Keeps runs in order. A job doesn't run for a due time once it has run for a later one, unless
//! the later due time came from a wrong clock.
//!
//! While holding the job's lock, each run reads the most recently started due time from the job's
//! state. If the saved due time is later than the run's own, the run is skipped. Otherwise, the run
//! saves its own due time and starts.
//!
//! # Due times in the future
//!
//! The saved due time may be in the future according to this replica's clock. There are two
//! possible reasons:
//!
//! - Another replica's clock is ahead. That replica keeps running the job, so the saved time
//!   changes within one period. Earlier due times must not run.
//! - A clock was ahead and has since been corrected. The saved time doesn't change. Earlier due
//!   times must run, or the job would be stuck until the saved time.
//!
//! To distinguish these cases, a future due time blocks runs for only one period plus `MARGIN`,
//! measured from when this process first sees it.
//!
//! Each restart resets that timer, so a due time far in the future could block the job again and
//! again. A due time that is more than `MAX_SKEW` ahead therefore blocks runs only after this
//! process has seen the saved time change.

use std::time::Duration;

use super::Job;
use crate::base::clock::Time;
use crate::jobs::schedule::MAX_SKEW;
use crate::jobs::time::{Millis, Seconds};

/// Extra time, beyond one period, for a replica whose clock is ahead to start its next run.
const MARGIN: Duration = Duration::from_secs(5);

/// The last run that this replica saw with a due time in the future.
#[derive(Default)]
pub(super) struct FutureRun {
    /// The run's due time, or 0 if there has been no such run.
    due: Seconds,
    /// The time until which the run blocks earlier due times. `None` if it doesn't block them.
    counts_until: Option<Time>,
}

impl Job {
    /// Returns whether the run for `due` blocks earlier due times.
    pub(in crate::jobs) fn run_counts(&self, due: Seconds, now: Millis) -> bool {
        self.track_run(due, now.seconds());
        // Measure the blocking period on the monotonic clock, because our own wall clock may be
        // wrong.
        due <= now.seconds()
            || self
                .future_run
                .lock()
                .counts_until
                .is_some_and(|until| Time::now() < until)
    }

    /// Remembers `due` if it is a future due time that is new to this process, and decides how long
    /// it blocks runs with earlier due times.
    pub(in crate::jobs) fn track_run(&self, due: Seconds, now: Seconds) {
        let mut run = self.future_run.lock();
        if due > now && run.due != due {
            // Trust a due time that is more than `MAX_SKEW` ahead only if we have already seen a
            // different future due time. That shows that another replica is still running the job.
            let is_credible = run.due != Seconds(0) || due <= now + MAX_SKEW;
            let period = self.schedule.next(due).unwrap_or(due).since(due);
            *run = FutureRun {
                due,
                counts_until: is_credible.then(|| Time::after(period + MARGIN)),
            };
        }
    }

    /// Stops the run for `due` from blocking earlier due times. Called when this replica's own
    /// clock is set back after reaching `due`.
    pub(in crate::jobs) fn forget_future_run(&self, due: Seconds) {
        *self.future_run.lock() = FutureRun {
            due,
            counts_until: None,
        };
    }
}
