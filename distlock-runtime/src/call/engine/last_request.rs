//! Tracks whether a lock manager has been idle.
//!
//! An idle lock manager closes its connections and stops following the store's topology. Its next
//! request may therefore take much longer than usual, even though the store is healthy.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use crate::base::clock::Time;

/// How long a lock manager must go without requests to be considered idle. The built-in stores keep
/// their connections open for at least twice as long.
const IDLE_AFTER: Duration = Duration::from_secs(5);

/// How precisely the time is recorded.
const PRECISION: Duration = Duration::from_secs(1);

/// The time at which the last completed acquisition request was sent.
pub(in crate::call) struct LastRequest(AtomicU64);

impl LastRequest {
    pub(super) fn now() -> LastRequest {
        LastRequest(Time::now().as_nanos().into())
    }

    /// Records a request that has succeeded or failed.
    ///
    /// Don't record a request that is still in flight. Other calls that start in the meantime have
    /// to wait for the same connection, so they must still see the lock manager as idle.
    pub(in crate::call) fn record(&self, sent: Time) {
        // Skip the write for most requests, so that threads don't contend for the cache line.
        if sent.saturating_since(self.time()) > PRECISION {
            self.0.store(sent.as_nanos(), Relaxed);
        }
    }

    pub(in crate::call) fn is_idle_at(&self, now: Time) -> bool {
        now.saturating_since(self.time()) > IDLE_AFTER
    }

    fn time(&self) -> Time {
        Time::from_nanos(self.0.load(Relaxed))
    }
}
