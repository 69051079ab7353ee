//! Tracks the locks that a store has granted, so that the store keeps a connection open for
//! renewals only while at least one lock is held.

use std::collections::HashMap;
use std::hash::BuildHasher;

use crate::base::clock::Time;
use crate::base::sync::Mutex;
use crate::store::Lock;

/// The expiry time of each granted lease, indexed by a hash of its key and token.
#[derive(Default)]
pub(crate) struct Leases(Mutex<HashMap<u64, Time>>);

impl Leases {
    pub(crate) fn insert(&self, locks: &[Lock<'_>]) {
        let mut ends = self.0.lock();
        for lock in locks {
            let id = ends.hasher().hash_one((lock.key, lock.token));
            let end = ends.entry(id).or_default();
            *end = Time::after(lock.ttl).max(*end);
        }
    }

    /// Extends the leases of `locks`, skipping any that were released in the meantime.
    #[cfg(feature = "postgres")]
    pub(crate) fn extend(&self, locks: &[Lock<'_>]) {
        let mut ends = self.0.lock();
        for lock in locks {
            let id = ends.hasher().hash_one((lock.key, lock.token));
            if let Some(end) = ends.get_mut(&id) {
                *end = Time::after(lock.ttl);
            }
        }
    }

    pub(crate) fn remove(&self, locks: &[Lock<'_>]) {
        let mut ends = self.0.lock();
        for lock in locks {
            let id = ends.hasher().hash_one((lock.key, lock.token));
            ends.remove(&id);
        }
    }

    /// Removes the expired leases, and returns whether any leases remain.
    pub(crate) fn any(&self) -> bool {
        let now = Time::now();
        let mut ends = self.0.lock();
        ends.retain(|_, end| *end > now);
        ends.shrink_to_fit();
        !ends.is_empty()
    }
}
