use std::sync::Arc;

use tokio::sync::Notify;

use super::cleanup::Cleanup;
use super::schedule::{Schedule, Work};
use crate::LostReason;
use crate::admission::Admission;
use crate::clock::Time;
use crate::store::Store;
use crate::sync::{Mutex, MutexGuard};

/// What the watchdog's thread shares with its handle, and with the requests that are under way.
pub(super) struct Shared {
    pub(super) store: Arc<dyn Store>,
    pub(super) admission: Arc<Admission>,
    state: Mutex<Workload>,
    /// Notified when the thread has something new to look at.
    pub(super) wake: Notify,
    /// Notified whenever a leftover was released or given up.
    pub(super) settled: Notify,
}

#[derive(Default)]
pub(super) struct Workload {
    pub(super) schedule: Schedule,
    /// When the thread wakes by itself.
    wakes_at: Time,
    /// How many leftovers are being released, or wait for the store.
    pub(super) releasing: usize,
    pub(super) ending: bool,
}

impl Workload {
    pub(super) fn is_settled(&self) -> bool {
        self.releasing == 0 && !self.schedule.has_urgent_cleanups()
    }
}

impl Shared {
    pub(super) fn new(store: Arc<dyn Store>, admission: Arc<Admission>) -> Shared {
        Shared {
            store,
            admission,
            state: Mutex::default(),
            wake: Notify::new(),
            settled: Notify::new(),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Workload> {
        self.state.lock()
    }

    /// What is due, and when the thread has to look again. Nothing once the lock manager is gone
    /// and all its locks are free.
    pub(super) fn take_due(&self) -> Option<(Work, Time)> {
        let mut state = self.lock();
        if state.ending && state.is_settled() && !state.schedule.has_cleanups() {
            return None;
        }
        let now = Time::now();
        let work = state.schedule.take_due(now);
        state.releasing += work.cleanups.len();
        // Short locks are often gone by the time that the thread was to wake for them. It still
        // wakes then: otherwise the next lock would have to wake it again at once.
        let earlier = if state.wakes_at > now {
            state.wakes_at
        } else {
            Time::FAR_FUTURE
        };
        state.wakes_at = state.schedule.next().min(earlier);
        Some((work, state.wakes_at))
    }

    /// Changes the schedule. Wakes the thread if it would sleep past the time that `change`
    /// returns.
    pub(super) fn add<T>(&self, change: impl FnOnce(&mut Schedule) -> (Time, T)) -> T {
        let mut state = self.lock();
        let (at, changed) = change(&mut state.schedule);
        let early = at < state.wakes_at;
        state.wakes_at = state.wakes_at.min(at);
        drop(state);
        if early {
            self.wake.notify_one();
        }
        changed
    }

    /// The lock with this token is lost. Stops the call that holds the lock now, or keeps the next
    /// local caller from taking it over.
    pub(super) fn lose(&self, token: &str, reason: LostReason) {
        let mut state = self.lock();
        let lease = state.schedule.with_token(token);
        let parked = state.schedule.take_parked(token);
        drop(state);
        if let Some(lease) = lease {
            lease.lose(reason, 0);
        }
        if let Some(parked) = parked {
            self.release(parked, Time::now());
        }
    }

    /// Has a leftover released at `at`.
    pub(super) fn release(&self, cleanup: Cleanup, at: Time) {
        if let Err(cleanup) = self.add(|schedule| (at, schedule.add(cleanup, at))) {
            cleanup
                .acquisition
                .reporter()
                .left_to_expire("too many locks are waiting to be freed");
        }
    }
}
