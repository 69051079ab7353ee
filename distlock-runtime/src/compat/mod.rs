//! The deprecated API, implemented on top of [`Store`](crate::store::Store). Each item's
//! deprecation note names its replacement.
//!
//! There is an adapter for each direction. `BackendStore` lets a lock manager use an application's
//! `Backend`, and `StoreBackend` lets an application use a `Store` as a `Backend`.

#![allow(deprecated)]

#[deprecated(note = "use the `store` module instead")]
pub mod backend;
mod backend_store;
mod attempts;
mod store_backend;
mod waiters;
#[cfg(feature = "conformance")]
pub(crate) mod conformance;
#[cfg(feature = "test-util")]
pub(crate) mod test_util;

use std::sync::Arc;

use self::backend::Backend;
use self::backend_store::BackendStore;
use self::store_backend::StoreBackend;
use crate::store::StoreError;
use crate::{LockEventKind, LockManager, LockManagerBuilder};

#[doc(hidden)]
impl LockManagerBuilder {
    #[deprecated(note = "use `store`")]
    pub fn backend(self, backend: impl Backend) -> Self {
        match backend.__store() {
            Some(store) => self.store(store),
            None => self.store(BackendStore::new(backend)),
        }
    }
}

#[doc(hidden)]
impl LockManager {
    #[deprecated(note = "use `store`")]
    pub fn backend(&self) -> Arc<dyn Backend> {
        Arc::new(StoreBackend::of(self))
    }
}

#[doc(hidden)]
impl StoreError {
    #[deprecated(note = "use `transient`")]
    pub fn passing(text: impl Into<String>) -> StoreError {
        StoreError::transient(text)
    }

    #[deprecated(note = "use `permanent`")]
    pub fn lasting(text: impl Into<String>) -> StoreError {
        StoreError::permanent(text)
    }

    #[deprecated(note = "use `is_transient`")]
    pub fn is_passing(&self) -> bool {
        self.is_transient()
    }
}

#[doc(hidden)]
impl LockEventKind {
    #[deprecated(note = "use `Nested`")]
    #[allow(non_upper_case_globals, reason = "it stands in for a variant")]
    pub const Passed: LockEventKind = LockEventKind::Nested;
}
