//! A concurrent counter with RAII guards.

use std::sync::Arc;

/// Counts the live guards that `count` has returned. The counter is the reference count of an
/// `Arc`.
#[derive(Debug, Default)]
pub(crate) struct Gauge(Arc<()>);

/// A guard that is counted by its `Gauge` until it is dropped.
pub(crate) struct Counted {
    _gauge: Arc<()>,
}

impl Gauge {
    pub(crate) fn count(&self) -> Counted {
        Counted {
            _gauge: self.0.clone(),
        }
    }

    pub(crate) fn get(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}
