//! Work that outlives its call keeps the locks: a blocking closure, a nested call that finishes, a
//! result that is being saved.

use std::sync::{Arc, Weak};

use super::Lease;
use crate::sync::Mutex;

/// Keeps a lease from being released. It can still be lost.
pub(crate) struct Retention {
    // Fields drop in this order, so a nested call ends before its outer calls do.
    _own: Arc<Retained>,
    _outer: Vec<Retention>,
}

/// Has the guard of a call that has ended. The last retention drops it, which releases the locks.
#[derive(Default)]
pub(super) struct Retained(Mutex<Option<Box<dyn Send>>>);

impl Lease {
    /// Returns `None` if the release has already begun.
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

    /// Returns whether the locks may be released now. If so, nothing can retain them any more.
    pub(crate) fn seal(&self) -> bool {
        self.seal_unless_retained().is_none()
    }

    /// Does the same. If the lease is retained, the last retention drops what `guard` returns.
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
