//! Tracks the releases that this process has begun for calls that have already ended.
//!
//! A call that is dropped, loses its lock or releases in the background leaves its release to another
//! task. Until that release reaches the store, the next call in this process may find the lock still
//! held by its predecessor. That call waits for the release and then tries again.
//!
//! Each step of a release is registered before the previous step ends. The steps are the last write
//! of a mark, the save of a result, the release itself, and its first repeats. A release that
//! `min_hold` or the application's own work postpones isn't registered until it begins, because a
//! caller would then wait in vain. For the same reason, nobody waits for a save once the store has
//! answered that the lock has another holder.
//!
//! Events are ordered by a counter. A caller only waits for the calls that had ended by a certain
//! [`Tick`], so later releases can't starve it.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use tokio::sync::Notify;

use crate::base::sync::{Mutex, when};
use crate::request::Request;
use crate::types::key::{Key, Keys};

/// A point in the order of a lock manager's releases.
pub(crate) type Tick = u64;

/// The releases in flight.
#[derive(Default)]
pub(crate) struct PendingReleases {
    /// For each key of each step, when the last release that the store has confirmed was sent, or 0.
    /// It is `Tick::MAX` if the locks are lost.
    in_flight: Mutex<BTreeMap<Entry, Tick>>,
    /// The number of registered steps. While it is 0, calls don't need to lock `in_flight`.
    steps: AtomicUsize,
    clock: AtomicU64,
    /// Notified whenever a step finishes, or the store confirms a release.
    changed: Notify,
}

/// The hash of a key, the tick of its call's first step, and the tick of this step. A hash collision
/// only costs an unnecessary wait and an extra request.
type Entry = (u64, Tick, Tick);

/// A guard that keeps one step of a release registered until it is dropped.
pub(super) struct PendingRelease {
    releases: Arc<PendingReleases>,
    request: Arc<Request>,
    first: Tick,
    step: Tick,
}

impl PendingReleases {
    /// Registers a step of the release of `request`'s locks.
    pub(super) fn begin(self: &Arc<Self>, request: Arc<Request>) -> PendingRelease {
        let step = self.tick();
        let pending = PendingRelease {
            releases: self.clone(),
            first: *request.first_release.get_or_init(|| step),
            request,
            step,
        };

        self.steps.fetch_add(1, Ordering::Relaxed);
        pending.set_confirmed(0);
        pending
    }

    /// Returns a tick that is after all earlier ones.
    pub(super) fn tick(&self) -> Tick {
        self.clock.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Returns whether any of `keys` is being released.
    pub(crate) fn has(&self, keys: &Keys) -> bool {
        self.steps.load(Ordering::Relaxed) > 0 && self.may_hold(keys, Tick::MAX)
    }

    /// Waits until the calls that have ended so far have released `keys`.
    ///
    /// An acquisition that was in flight may arrive after the release of its call. A release that
    /// has to be repeated for that reason only counts if it is sent from now on.
    pub(super) async fn released(&self, keys: &Keys) {
        let now = self.tick();
        when(&self.changed, || (!self.may_hold(keys, now)).then_some(())).await;
    }

    /// Records that `request` has lost its locks, so that nobody waits for its current steps.
    pub(super) fn lost(&self, request: &Request) {
        let Some(&first) = request.first_release.get() else {
            return;
        };

        let mut in_flight = self.in_flight.lock();
        for hash in request.keys.iter().map(hash) {
            let steps = in_flight.range_mut((hash, first, 0)..=(hash, first, Tick::MAX));
            steps.for_each(|(_, confirmed)| *confirmed = Tick::MAX);
        }
        drop(in_flight);

        self.changed.notify_waiters();
    }

    /// Returns whether a call that had ended by `tick` may have held one of `keys` at that time, and
    /// hasn't released it since.
    fn may_hold(&self, keys: &Keys, tick: Tick) -> bool {
        let in_flight = self.in_flight.lock();
        keys.iter().map(hash).any(|hash| {
            let mut steps = in_flight.range((hash, 0, 0)..=(hash, tick, Tick::MAX));
            steps.any(|(_, confirmed)| *confirmed < tick)
        })
    }
}

impl PendingRelease {
    /// Records that the store has confirmed the release that was `sent`, which will be repeated.
    pub(super) fn confirm(&self, sent: Tick) {
        self.set_confirmed(sent);
        self.releases.changed.notify_waiters();
    }

    fn set_confirmed(&self, sent: Tick) {
        let entries = self.entries().map(|entry| (entry, sent));
        self.releases.in_flight.lock().extend(entries);
    }

    fn entries(&self) -> impl Iterator<Item = Entry> {
        let keys = self.request.keys.iter();
        keys.map(|key| (hash(key), self.first, self.step))
    }
}

impl Drop for PendingRelease {
    fn drop(&mut self) {
        let mut in_flight = self.releases.in_flight.lock();
        for entry in self.entries() {
            in_flight.remove(&entry);
        }
        drop(in_flight);

        self.releases.steps.fetch_sub(1, Ordering::Relaxed);
        self.releases.changed.notify_waiters();
    }
}

fn hash(key: &Key) -> u64 {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    hasher.finish()
}
