//! Values that all jobs of one lock manager share.

use std::sync::{Arc, Weak};

use crate::LockManager;
use crate::base::sync::Mutex;

/// Returns the value that the jobs of a lock manager share, creating it if necessary. `all` pairs
/// each value with the number of its lock manager's engine.
pub(super) fn per_manager<T>(
    all: &Mutex<Vec<(u64, Weak<T>)>>,
    locks: &LockManager,
    make: impl FnOnce() -> T,
) -> Arc<T> {
    let mut all = all.lock();
    all.retain(|(_, value)| value.strong_count() > 0);

    let known = all
        .iter()
        .find(|(engine, _)| *engine == locks.engine.number);
    if let Some(known) = known.and_then(|(_, value)| value.upgrade()) {
        return known;
    }

    let new = Arc::new(make());
    all.push((locks.engine.number, Arc::downgrade(&new)));
    new
}
