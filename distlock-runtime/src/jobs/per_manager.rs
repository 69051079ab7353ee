//! Values that all jobs of one lock manager share.

use std::sync::{Arc, Weak};

use crate::LockManager;
use crate::base::sync::Mutex;

/// Returns the value shared by all jobs of the lock manager `locks`, creating it if necessary.
/// `all` holds one value per lock manager, keyed by `Engine::number`.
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
