//! Tracks releases that are still in flight after their calls have returned
//! (`release = background`).
//!
//! Until such a release reaches the store, the next call in this process may find the lock still
//! held by its predecessor. That call waits for the release and then tries again. Releases are
//! numbered, and a call only waits for those that started before its own request, so later releases
//! can't starve it.

use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

use crate::base::sync::{Mutex, when};
use crate::request::Request;
use crate::types::key::{Key, Keys};

/// The background releases in flight.
#[derive(Default)]
pub(crate) struct PendingReleases {
    /// A `(key hash, sequence number)` pair for each key of each release. A hash collision only
    /// costs an unnecessary wait and an extra request.
    in_flight: Mutex<BTreeSet<(u64, u64)>>,
    /// The sequence number of the latest release. While it is 0, calls don't need to lock
    /// `in_flight`.
    last: AtomicU64,
    /// Notified whenever a release finishes.
    ended: Notify,
}

/// A guard that keeps one release registered as in flight until it is dropped.
pub(super) struct PendingRelease {
    releases: Arc<PendingReleases>,
    request: Arc<Request>,
    number: u64,
}

impl PendingReleases {
    pub(super) fn begin(self: &Arc<Self>, request: Arc<Request>) -> PendingRelease {
        let number = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        self.in_flight
            .lock()
            .extend(request.keys.iter().map(|key| (hash(key), number)));

        PendingRelease {
            releases: self.clone(),
            request,
            number,
        }
    }

    /// Returns the latest release's sequence number if any of `keys` is being released. Pass it to
    /// [`ended`](Self::ended) to wait for those keys.
    pub(crate) fn find(&self, keys: &Keys) -> Option<u64> {
        let last = self.last.load(Ordering::Relaxed);
        (last > 0 && self.has(keys, last)).then_some(last)
    }

    /// Waits for the releases of `keys` to finish, up to and including sequence number `last`.
    pub(super) async fn ended(&self, keys: &Keys, last: u64) {
        when(&self.ended, || (!self.has(keys, last)).then_some(())).await;
    }

    fn has(&self, keys: &Keys, last: u64) -> bool {
        let in_flight = self.in_flight.lock();
        keys.iter()
            .map(hash)
            .any(|hash| in_flight.range((hash, 0)..=(hash, last)).next().is_some())
    }
}

impl Drop for PendingRelease {
    fn drop(&mut self) {
        let mut in_flight = self.releases.in_flight.lock();
        for key in self.request.keys.iter() {
            in_flight.remove(&(hash(key), self.number));
        }
        drop(in_flight);

        self.releases.ended.notify_waiters();
    }
}

fn hash(key: &Key) -> u64 {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    hasher.finish()
}
