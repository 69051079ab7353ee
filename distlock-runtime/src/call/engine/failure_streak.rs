//! Measures for how long calls have been failing, for [`LockError::retry_after`](crate::LockError::retry_after).
//!
//! The circuit breaker doesn't know every outage. For example, a Redis that is out of memory answers
//! pings, and a custom store may have no circuit breaker.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use super::busy_keys::MAX_GAP;
use crate::base::clock::Time;

/// The value of `last` while there is no streak.
const NONE: u64 = 0;

/// The failed calls since the store has last answered an acquisition. The times are atomics, because
/// each acquisition ends the streak. A race can only make one pause inexact.
#[derive(Default)]
pub(in crate::call) struct FailureStreak {
    first: AtomicU64,
    last: AtomicU64,
}

impl FailureStreak {
    /// Records a failed call, and returns the age of the streak.
    pub(super) fn extend(&self) -> Duration {
        let now = Time::now().as_nanos();
        let last = self.last.swap(now, Relaxed);
        if last == NONE || Time::from_nanos(last).age() > MAX_GAP {
            self.first.store(now, Relaxed);
        }

        Time::from_nanos(self.first.load(Relaxed)).age()
    }

    pub(in crate::call) fn end(&self) {
        // Reading first keeps the hot path from writing to a cache line that all threads share.
        if self.last.load(Relaxed) != NONE {
            self.last.store(NONE, Relaxed);
        }
    }
}
