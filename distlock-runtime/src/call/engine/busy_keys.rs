//! Estimates how long a lock has been busy, for
//! [`LockError::retry_after`](crate::LockError::retry_after).
//!
//! A refusal doesn't say when the holder acquired the lock, and querying the store for that would
//! double the cost of each refused call. Instead, the estimate is the longest of these times:
//!
//! - How long the call has waited.
//! - How much of the holder's lease has elapsed. Every replica can see this, even on its first
//!   refusal, and it keeps growing after the holder crashes.
//! - How long ago this lock manager first saw this holder on this key.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::time::Duration;

use crate::base::clock::Time;
use crate::base::sync::Mutex;
use crate::store::Refusal;

/// The maximum time between two errors that are treated as the same ongoing problem.
///
/// A client pauses for up to 10 s before each retry. If it alternates between two replicas, each
/// replica sees its requests up to two pauses apart, so the limit has to cover both pauses.
pub(super) const MAX_GAP: Duration = Duration::from_secs(25);

/// The maximum number of busy periods that a lock manager remembers.
const MAX_PERIODS: usize = 4_096;

/// The locks that calls have recently failed to acquire, indexed by a hash of the key and holder.
pub(in crate::call) struct BusyKeys {
    periods: Mutex<HashMap<u64, BusyPeriod>>,
    created: Time,
}

struct BusyPeriod {
    since: Time,
    last_seen: Time,
    /// When the holder's lease expires, as of `last_seen`.
    expiry: Time,
}

impl BusyKeys {
    pub(super) fn new() -> BusyKeys {
        BusyKeys {
            periods: Mutex::default(),
            created: Time::now(),
        }
    }

    /// Returns how long the lock manager has existed.
    pub(in crate::call) fn age(&self) -> Duration {
        self.created.age()
    }

    /// Records that a call with this `ttl` failed to acquire `key`, and returns how long the lock
    /// has been busy.
    pub(in crate::call) fn record(
        &self,
        key: &str,
        refusal: &Refusal,
        ttl: Duration,
        waited: Duration,
    ) -> Duration {
        // Estimate the age of the holder's lease by assuming that the holder uses the same `ttl` as
        // this call. Skip the estimate if half of that `ttl` or less remains, because the holder
        // might simply be using a shorter `ttl`.
        let mut age = waited;
        if refusal.remaining > ttl / 2 {
            age = age.max(ttl.saturating_sub(refusal.remaining));
        }

        // Clearing the map is harmless, because it only resets the retry delays.
        let mut periods = self.periods.lock();
        if periods.len() >= MAX_PERIODS {
            periods.clear();
        }

        let id = periods
            .hasher()
            .hash_one((key, &refusal.holder, refusal.kind));
        if let Some(earlier) = periods.get(&id)
            && earlier.last_seen.age() < MAX_GAP + waited
            && !earlier.has_new_hold(refusal.remaining, ttl)
        {
            age = age.max(earlier.since.age());
        }

        let last_seen = Time::now();
        let since = last_seen.saturating_sub(age);
        let expiry = last_seen.saturating_add(refusal.remaining);
        periods.insert(
            id,
            BusyPeriod {
                since,
                last_seen,
                expiry,
            },
        );
        age
    }
}

impl BusyPeriod {
    /// Returns whether the same process appears to have acquired the lock again, which is common
    /// for a key that is held often but briefly.
    ///
    /// A lease that has only just started was either renewed or newly acquired. If no renewal was
    /// due, we assume a new acquisition.
    fn has_new_hold(&self, remaining: Duration, ttl: Duration) -> bool {
        let has_just_begun = ttl.abs_diff(remaining) < (ttl / 10).min(Duration::from_secs(1));

        // Each renewal moves the expiry by a third of the ttl.
        let moved = Time::after(remaining).saturating_since(self.expiry);
        let renewals = moved.div_duration_f64(ttl / 3);
        let is_renewal = (renewals - renewals.round().max(1.0)).abs() < 0.1;

        has_just_begun && !is_renewal
    }
}
