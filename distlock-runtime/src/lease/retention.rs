//! Delays the release of a lock for work that outlives its call: a blocking closure, a detached
//! nested call, a result that is being saved, or `min_hold`.
//!
//! This is reference counting. All [`Retention`]s of a lease share one [`Retained`]. If the call
//! ends while one exists, its guard moves into the `Retained`, and the last retention drops it. If
//! none exists, the lease is *sealed* instead. One mutex decides between retaining and sealing, so
//! nothing can retain a lock whose release has begun.

use std::sync::{Arc, Weak};

use super::Lease;
use crate::base::sync::Mutex;

/// Keeps a lease and its outer leases from being released. They can still be lost.
pub(crate) struct Retention {
    // Fields drop in this order, so a nested call ends before its outer calls do.
    _own: Arc<Retained>,
    _outer: Vec<Retention>,
}

/// Holds the guard of a call that has ended. The last retention drops it, which releases the locks.
#[derive(Default)]
pub(super) struct Retained(Mutex<Option<Box<dyn Send>>>);

impl Lease {
    /// Delays the release until the result is dropped. Returns `None` if the release has already
    /// begun.
    pub(crate) fn retain(&self) -> Option<Retention> {
        let outer = self
            .0
            .outer
            .iter()
            .map(Lease::retain)
            .collect::<Option<_>>()?;

        let Some(retained) = &mut *self.0.retention.lock() else {
            return None;
        };
        let own = retained.upgrade().unwrap_or_default();
        *retained = Arc::downgrade(&own);

        Some(Retention {
            _own: own,
            _outer: outer,
        })
    }

    /// Seals the lease unless it is retained. Returns whether it is sealed, so that the locks may
    /// be released.
    pub(crate) fn seal(&self) -> bool {
        self.seal_unless_retained().is_none()
    }

    /// Seals the lease like [`seal`](Self::seal). If it is retained, calls `guard`, and leaves the
    /// result for the last retention to drop.
    pub(crate) fn seal_or_defer(&self, guard: impl FnOnce() -> Box<dyn Send>) -> bool {
        let Some(retained) = self.seal_unless_retained() else {
            return true;
        };

        *retained.0.lock() = Some(guard());
        false
    }

    fn seal_unless_retained(&self) -> Option<Arc<Retained>> {
        let mut state = self.0.retention.lock();
        let retained = state.as_ref().and_then(Weak::upgrade);
        if retained.is_none() {
            *state = None;
        }
        retained
    }
}
