//! Measures how long calls have been failing, for
//! [`LockError::retry_after`](crate::LockError::retry_after).
//!
//! The circuit breaker doesn't detect every outage. For example, a Redis server that is out of
//! memory still answers pings, and a custom store may not have a circuit breaker at all.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use super::Engine;
use super::busy_keys::MAX_GAP;
use crate::base::clock::Time;
use crate::base::sync::Mutex;
use crate::types::key::Key;

/// The value of `last` while there is no streak.
const NONE: u64 = 0;

/// The calls that have failed since the store last granted a lock. A refusal or a replayed result
/// doesn't end the streak, because a store that can't write may still answer reads.
///
/// `first` and `last` are atomics because every successful acquisition has to check and reset the
/// streak. At worst, a race makes one retry delay inaccurate.
#[derive(Default)]
pub(in crate::call) struct FailureStreak {
    first: AtomicU64,
    last: AtomicU64,
    /// The shard of the last failure. Acquiring a lock on another shard doesn't end the streak.
    shard: Mutex<Option<u64>>,
}

impl FailureStreak {
    /// Records a failed call, and returns how long the streak has lasted.
    pub(super) fn extend(&self) -> Duration {
        *self.shard.lock() = None;

        let now = Time::now().as_nanos();
        let last = self.last.swap(now, Relaxed);
        if last == NONE || Time::from_nanos(last).age() > MAX_GAP {
            self.first.store(now, Relaxed);
        }

        Time::from_nanos(self.first.load(Relaxed)).age()
    }
}

impl Engine {
    /// Attributes the most recent failure to the shard of `key`.
    pub(in crate::call) fn attribute_failure_to(&self, key: &Key) {
        *self.failure_streak.shard.lock() = self.shard_of(key);
    }

    /// Resets the streak, unless the last failure was on a different shard from `key`. Call this
    /// once the store has completed all the writes that a call needs before it can start.
    pub(in crate::call) fn end_failure_streak(&self, key: &Key) {
        // Read first, so that the hot path doesn't write to a cache line that all threads share.
        let streak = &self.failure_streak;
        if streak.last.load(Relaxed) == NONE {
            return;
        }

        let failed = *streak.shard.lock();
        if failed.is_none() || failed == self.shard_of(key) {
            streak.last.store(NONE, Relaxed);
        }
    }

    pub(crate) fn shard_of(&self, key: &Key) -> Option<u64> {
        self.capabilities(key.as_str()).shard.map(|shard| shard.id)
    }
}
