//! Tells whether a store is in use, for a backend whose connections close while it is idle.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::time::Duration;

use crate::base::clock::Time;
use crate::store::Lock;

/// The time without a step after which a backend may have closed its connections.
const MIN_IDLE_TIME: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Activity {
    /// The ends of this store's leases, by the hash of their token and key.
    leases: HashMap<u64, Time>,
    /// When the last step or connect has ended.
    last_use: Option<Time>,
}

impl Activity {
    pub(super) fn record_use(&mut self) {
        self.last_use = Some(Time::now());
    }

    /// Records whether a step has left `lock` held.
    pub(super) fn record_lease(&mut self, lock: &Lock<'_>, is_held: bool) {
        let id = self.leases.hasher().hash_one((lock.token, lock.key));
        if is_held {
            let end = self.leases.entry(id).or_default();
            *end = Time::after(lock.ttl).max(*end);
        } else {
            self.leases.remove(&id);
        }
    }

    /// Forgets the expired leases, and returns whether any is left.
    pub(super) fn holds_locks(&mut self) -> bool {
        let now = Time::now();
        self.leases.retain(|_, end| now < *end);
        self.leases.shrink_to(2 * self.leases.len());
        !self.leases.is_empty()
    }

    pub(super) fn is_idle(&self) -> bool {
        self.leases.is_empty() && self.last_use.is_some_and(|time| time.age() > MIN_IDLE_TIME)
    }
}
