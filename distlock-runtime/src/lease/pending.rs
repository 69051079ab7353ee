use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Notify;

use crate::key::{Key, Keys};
use crate::request::Request;
use crate::sync::{Mutex, when};

/// The releases that go on although their calls have returned.
///
/// Until such a release has reached the store, the next call of this process may be refused because
/// of its own process. That call waits for the release, and asks again.
#[derive(Default)]
pub(crate) struct PendingReleases {
    /// For each key its hash and the number of the release. Two keys with one hash cost a needless
    /// request, and nothing else.
    in_flight: Mutex<BTreeSet<(u64, u64)>>,
    /// The number of the last release. It stays 0 where nobody releases in the background, and then
    /// calls look no further.
    last: AtomicU64,
    ended: Notify,
}

/// A release that is under way until this is dropped.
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

    /// Returns the number of the last release, if one of these locks is being released.
    pub(crate) fn find(&self, keys: &Keys) -> Option<u64> {
        let last = self.last.load(Ordering::Relaxed);
        (last > 0 && self.has(keys, last)).then_some(last)
    }

    /// Waits for all releases of these locks up to the one with the number `last`.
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
