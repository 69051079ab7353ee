//! What a store remembers of single locks, for as long as it may matter.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use crate::clock::Time;
use crate::store::Lock;
use crate::sync::Mutex;

/// For how long after its lease a lock may matter. A request that had no answer may arrive late,
/// and set the lock again.
const LATE: Duration = Duration::from_secs(10);

/// How often all notes are looked through for those that are over.
const PERIOD: Duration = Duration::from_secs(1);

/// Notes by lock. A note ends when nobody has changed it for the ttl of its lock and some seconds.
/// So notes don't pile up, even if a lock is never released.
pub(super) struct ExpiringMap<T> {
    /// How many notes there are. While there are none, a look costs no more than this.
    count: AtomicUsize,
    state: Mutex<State<T>>,
}

struct State<T> {
    /// By token and key.
    notes: HashMap<String, (T, Time)>,
    looked_through: Time,
}

impl<T> ExpiringMap<T> {
    pub(super) fn new() -> ExpiringMap<T> {
        let state = State {
            notes: HashMap::new(),
            looked_through: Time::now(),
        };
        ExpiringMap {
            count: AtomicUsize::new(0),
            state: Mutex::new(state),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.count.load(Ordering::Acquire) == 0
    }

    /// Changes the note of a lock, if there is one. The function may also make one, or remove it.
    pub(super) fn change<R>(&self, lock: &Lock<'_>, change: impl FnOnce(&mut Option<T>) -> R) -> R {
        let (now, id) = (Time::now(), [lock.token, lock.key].concat());
        let mut state = self.state.lock();
        let mut note = state
            .notes
            .remove(&id)
            .filter(|(_, until)| now < *until)
            .map(|(note, _)| note);
        let result = change(&mut note);
        if let Some(note) = note {
            state.notes.insert(
                id,
                (note, now.saturating_add(lock.ttl).saturating_add(LATE)),
            );
        }
        if now.saturating_since(state.looked_through) >= PERIOD {
            state.notes.retain(|_, (_, until)| now < *until);
            state.looked_through = now;
        }
        self.count.store(state.notes.len(), Ordering::Release);
        result
    }
}
