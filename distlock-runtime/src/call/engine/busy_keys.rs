//! Estimates for how long a lock has been busy, for [`LockError::retry_after`](crate::LockError::retry_after).
//!
//! A refusal doesn't say when its holder began, and asking would double the cost of each refused
//! call. So the estimate is the longest of these times:
//!
//! - The time that the call has waited.
//! - The part of the holder's lease that has passed. Each replica sees that, also at its first
//!   refusal, and it keeps growing after a crash.
//! - The time since this lock manager first found the key with this holder.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::time::Duration;

use crate::base::clock::Time;
use crate::base::sync::Mutex;
use crate::store::Refusal;

/// The longest time between two errors that count as one problem. A client that alternates
/// between two replicas is back after two pauses of up to 10 s.
pub(super) const MAX_GAP: Duration = Duration::from_secs(25);

/// The number of busy periods that a lock manager remembers.
const MAX_PERIODS: usize = 4_096;

/// The keys on which calls have given up lately, by a hash of key and holder.
pub(in crate::call) struct BusyKeys {
    periods: Mutex<HashMap<u64, BusyPeriod>>,
    created: Time,
}

struct BusyPeriod {
    since: Time,
    last_seen: Time,
    /// The end of the holder's lease, as of `last_seen`.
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

    /// Records that a call with this `ttl` has given up, and returns for how long `key` has been busy.
    pub(in crate::call) fn record(
        &self,
        key: &str,
        refusal: &Refusal,
        ttl: Duration,
        waited: Duration,
    ) -> Duration {
        // A holder with less than half of our ttl left may simply have a shorter ttl.
        let mut age = waited;
        if refusal.remaining > ttl / 2 {
            age = age.max(ttl.saturating_sub(refusal.remaining));
        }

        // Forgetting is harmless, because it only lets the pauses begin anew.
        let mut periods = self.periods.lock();
        if periods.len() >= MAX_PERIODS {
            periods.clear();
        }

        let id = periods.hasher().hash_one((key, &refusal.holder));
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
    /// Returns whether the same process seems to have acquired the lock anew, as on a key with many
    /// short holds: its lease has just begun, although no renewal was due.
    fn has_new_hold(&self, remaining: Duration, ttl: Duration) -> bool {
        let has_just_begun = ttl.abs_diff(remaining) < (ttl / 10).min(Duration::from_secs(1));

        // Each renewal moves the expiry by a third of the ttl.
        let moved = Time::after(remaining).saturating_since(self.expiry);
        let renewals = moved.div_duration_f64(ttl / 3);
        let is_renewal = (renewals - renewals.round().max(1.0)).abs() < 0.1;

        has_just_begun && !is_renewal
    }
}
