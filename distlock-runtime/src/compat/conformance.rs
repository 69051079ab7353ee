//! The deprecated function that runs the conformance tests on a `Backend`.

use std::sync::Arc;

use super::{Backend, BackendStore};

#[doc(hidden)]
#[deprecated(note = "implement `Store` and use `check` instead")]
pub async fn check_backend(backend: Arc<dyn Backend>) {
    let store = backend.__store().unwrap_or_else(|| {
        let mut store = BackendStore::new(backend.clone());
        // A backend has no way to report whether it supports fencing tokens. Only backends whose
        // `reuses_values` returns `true` have to support them, so skip the fencing tests for all
        // other backends.
        store.fences = backend.reuses_values();
        Arc::new(store)
    });
    crate::conformance::check(store).await;
}
