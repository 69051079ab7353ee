//! The deprecated function that runs the conformance tests on a `Backend`.

use std::sync::Arc;

use super::{Backend, BackendStore};

#[doc(hidden)]
#[deprecated(note = "implement `Store` and use `check` instead")]
pub async fn check_backend(backend: Arc<dyn Backend>) {
    let store = backend.__store().unwrap_or_else(|| {
        let mut store = BackendStore::new(backend.clone());
        // A backend has no way to report whether it supports fencing tokens. Support is required
        // only if `reuses_values` returns `true`, so skip the fencing tests otherwise.
        store.fences = backend.reuses_values();
        Arc::new(store)
    });
    crate::conformance::check(store).await;
}
