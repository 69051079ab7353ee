//! The state that the watchdog's thread shares with its handle and with its tasks.

use std::sync::Arc;

use tokio::sync::Notify;

use super::cleanup::Cleanup;
use super::pending::PendingReleases;
use super::schedule::{Schedule, Work};
use crate::LostReason;
use crate::admission::Admission;
use crate::base::clock::Time;
use crate::base::sync::{Mutex, MutexGuard};
use crate::store::Store;

/// The watchdog's shared state.
pub(super) struct Shared {
    pub(super) store: Arc<dyn Store>,
    pub(super) admission: Arc<Admission>,
    pub(super) pending: Arc<PendingReleases>,
    state: Mutex<Workload>,
    /// Wakes the watchdog's thread before its timer does.
    pub(super) wake: Notify,
    /// Notified whenever a cleanup attempt finishes.
    pub(super) cleanup_ended: Notify,
}

/// The part of [`Shared`] that its mutex protects.
#[derive(Default)]
pub(super) struct Workload {
    pub(super) schedule: Schedule,
    /// The time at which the thread's timer will fire.
    wakes_at: Time,
    /// The number of cleanups that have left the schedule and are either in flight or waiting for a
    /// permit. This includes those announced by `Watchdog::expect_release`.
    pub(super) releasing: usize,
    /// Whether the `Watchdog` handle has been dropped, which tells the thread to exit.
    pub(super) ending: bool,
}

impl Workload {
    /// Returns whether no release is in flight, and no cleanup is urgent.
    pub(super) fn is_idle(&self) -> bool {
        self.releasing == 0 && !self.schedule.has_urgent_cleanups()
    }
}

impl Shared {
    pub(super) fn new(store: Arc<dyn Store>, admission: Arc<Admission>) -> Shared {
        Shared {
            store,
            admission,
            pending: Arc::default(),
            state: Mutex::default(),
            wake: Notify::new(),
            cleanup_ended: Notify::new(),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Workload> {
        self.state.lock()
    }

    /// Returns the work that is due and the time of the next wake-up. Returns `None` once the lock
    /// manager has been dropped and all cleanups have finished.
    pub(super) fn take_due(&self) -> Option<(Work, Time)> {
        let mut state = self.lock();
        if state.ending && state.is_idle() && !state.schedule.has_cleanups() {
            return None;
        }

        let now = Time::now();
        let work = state.schedule.take_due(now);
        state.releasing += work.cleanups.len();

        // Never postpone a planned wake-up, even if the lock that needed it has been released, as
        // short-lived locks often are. Otherwise, the next acquisition would have to wake the
        // thread immediately just to set an earlier timer.
        let earlier = if state.wakes_at > now {
            state.wakes_at
        } else {
            Time::FAR_FUTURE
        };
        state.wakes_at = state.schedule.next().min(earlier);

        Some((work, state.wakes_at))
    }

    /// Applies `change` to the schedule. Wakes the thread if it would sleep past the time that
    /// `change` returns.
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

    /// Handles the loss of the lock with this token, either by stopping the call that holds it or
    /// by preventing the next local caller from taking it over.
    pub(super) fn lose(&self, token: &str, reason: LostReason) {
        let mut state = self.lock();
        let lease = state.schedule.with_token(token);
        let parked = state.schedule.take_parked(token);
        drop(state);

        // The mutex must be unlocked by now. Losing a lease invokes the application's logger and
        // wakers, and scheduling a release locks the mutex again.
        if let Some(lease) = lease {
            lease.lose(reason, lease.acquisition().index_of(token).unwrap_or(0));
        }
        if let Some(parked) = parked {
            self.release(parked, Time::now());
        }
    }

    /// Makes the next local call on the keys of `cleanup` wait for it, if they may still be locked.
    pub(super) fn register(&self, cleanup: &mut Cleanup) {
        if cleanup.is_urgent() && cleanup.pending.is_none() {
            cleanup.pending = Some(self.pending.begin(cleanup.acquisition.request.clone()));
        }
    }

    /// Schedules a cleanup for `at`. If the schedule is full, its locks are left to expire.
    pub(super) fn release(&self, mut cleanup: Cleanup, at: Time) {
        self.register(&mut cleanup);

        if let Err(cleanup) = self.add(|schedule| (at, schedule.add(cleanup, at))) {
            // The cleanup won't run, so stop renewing the lease for its unsaved result. Otherwise,
            // the lease would be renewed forever.
            if let Some(lease) = cleanup.lease() {
                self.lock().schedule.unwatch(lease);
            }

            cleanup
                .acquisition
                .reporter()
                .left_to_expire("too many locks are waiting to be released");
        }
    }
}
