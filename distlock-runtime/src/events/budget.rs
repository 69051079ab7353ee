//! A fixed-window rate limiter for log lines.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::base::clock::Time;
use crate::base::sync::Mutex;

const PERIOD: Duration = Duration::from_secs(10);

/// Limits the number of log lines in each `PERIOD`.
#[derive(Default)]
pub(super) struct Budget {
    /// The end of the current period, and the number of lines requested in it.
    period: Mutex<(Time, u32)>,
    /// The number of lines suppressed since that number was last logged.
    suppressed: AtomicU64,
}

impl Budget {
    /// Counts a log line, and returns whether it is within the current period's `limit`.
    pub(super) fn take(&self, limit: u32) -> bool {
        let now = Time::now();
        let (end, lines) = &mut *self.period.lock();
        if now >= *end {
            *end = now.saturating_add(PERIOD);
            *lines = 0;
        }

        *lines = lines.saturating_add(1);
        *lines <= limit
    }

    pub(super) fn suppress(&self) {
        self.suppressed.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the number of suppressed lines, and resets it.
    pub(super) fn take_suppressed(&self) -> u64 {
        self.suppressed.swap(0, Ordering::Relaxed)
    }
}
