//! A map that holds a store's local state for each lock. Entries expire automatically.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::base::clock::Time;
use crate::base::sync::Mutex;
use crate::store::Lock;

/// How long an entry outlives its lock's ttl, in case an unanswered request arrives late and sets
/// the lock again.
const GRACE: Duration = Duration::from_secs(10);

/// The shortest interval between two sweeps for expired entries.
const PERIOD: Duration = Duration::from_secs(1);

/// A map with one value per token and key.
///
/// An entry expires if [`change`](Self::change) isn't called for it within its lock's ttl plus
/// [`GRACE`]. This stops entries from piling up even if locks are never released.
pub(super) struct ExpiringMap<T> {
    /// The number of entries, so that [`is_empty`](Self::is_empty) needs no mutex.
    count: AtomicUsize,
    table: Mutex<Table<T>>,
}

/// The data behind the map's mutex.
struct Table<T> {
    /// Each value and its expiry time, indexed by the concatenation of token and key.
    values: HashMap<String, (T, Time)>,
    last_sweep: Time,
}

impl<T> ExpiringMap<T> {
    pub(super) fn new() -> ExpiringMap<T> {
        let table = Table {
            values: HashMap::new(),
            last_sweep: Time::now(),
        };
        ExpiringMap {
            count: AtomicUsize::new(0),
            table: Mutex::new(table),
        }
    }

    /// Returns `true` if the map has no entries. Expired entries stay in the map until a call to
    /// `change` removes them.
    pub(super) fn is_empty(&self) -> bool {
        self.count.load(Ordering::Acquire) == 0
    }

    /// Calls `change` with the lock's value, which it may set, modify or remove. Restarts the
    /// value's expiry. `change` runs under the map's mutex.
    pub(super) fn change<R>(&self, lock: &Lock<'_>, change: impl FnOnce(&mut Option<T>) -> R) -> R {
        let (now, id) = (Time::now(), [lock.token, lock.key].concat());
        let mut table = self.table.lock();

        let mut value = table
            .values
            .remove(&id)
            .filter(|(_, until)| now < *until)
            .map(|(value, _)| value);

        let result = change(&mut value);
        if let Some(value) = value {
            table.values.insert(
                id,
                (value, now.saturating_add(lock.ttl).saturating_add(GRACE)),
            );
        }

        if now.saturating_since(table.last_sweep) >= PERIOD {
            table.values.retain(|_, (_, until)| now < *until);
            table.last_sweep = now;
        }

        self.count.store(table.values.len(), Ordering::Release);
        result
    }
}
