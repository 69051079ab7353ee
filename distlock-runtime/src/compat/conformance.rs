//! The deprecated function that runs the conformance tests on a `Backend`.

use std::sync::Arc;

use super::{Backend, BackendStore};

#[doc(hidden)]
#[deprecated(note = "implement `Store` and use `check` instead")]
pub async fn check_backend(backend: Arc<dyn Backend>) {
    let store = backend.__store().unwrap_or_else(|| {
        let mut store = BackendStore::new(backend.clone());
        // A backend can't say whether it has fencing tokens. Only one that reuses values must have
        // them.
        store.fences = backend.reuses_values();
        Arc::new(store)
    });
    crate::conformance::check(store).await;
}
