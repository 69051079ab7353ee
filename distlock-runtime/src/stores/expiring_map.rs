//! What a store remembers of single locks, for as long as it may matter.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::clock::Time;
use crate::store::Lock;
use crate::sync::Mutex;

/// For how long after its lease a lock may matter. A request that had no answer may arrive late,
/// and set the lock again.
const GRACE: Duration = Duration::from_secs(10);

/// How often all notes are looked through for those that are over.
const PERIOD: Duration = Duration::from_secs(1);

/// Notes by lock. A note ends when nobody has changed it for the ttl of its lock and some seconds.
/// So notes don't pile up, even if a lock is never released.
pub(super) struct ExpiringMap<T> {
    /// How many notes there are. While there are none, a look costs no more than this.
    count: AtomicUsize,
    table: Mutex<Table<T>>,
}

struct Table<T> {
    /// By token and key.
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

    pub(super) fn is_empty(&self) -> bool {
        self.count.load(Ordering::Acquire) == 0
    }

    /// Changes the note of a lock, if there is one. The function may also make one, or remove it.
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
