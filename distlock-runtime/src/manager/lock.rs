//! The `LockManager` methods that create a `LockRequest`.

use super::{LockManager, LockRequest, scope};
use crate::types::options::Options;

/// # Lock
impl LockManager {
    /// Creates a request for the lock on `key`.
    ///
    /// The key must be between 1 and 1,024 bytes long.
    pub fn lock(&self, key: impl Into<String>) -> LockRequest {
        self.lock_all([key])
    }

    /// Creates a request that acquires the locks on all of `keys`, or on none of them.
    ///
    /// You can pass between 1 and 256 keys.
    ///
    /// All callers acquire the locks in the same order, so two calls can't each be waiting for the
    /// other. With [`wait`](LockRequest::wait), a call holds the locks that it has already acquired
    /// while it waits for the rest.
    #[doc(alias("multi_lock"))]
    pub fn lock_all<K: Into<String>>(&self, keys: impl IntoIterator<Item = K>) -> LockRequest {
        LockRequest {
            engine: scope::intercepted(self.engine.clone()),
            keys: keys.into_iter().map(Into::into).collect(),
            // `TypeId` isn't available, because `K` may borrow.
            #[cfg(feature = "idempotent")]
            is_filled_in: std::any::type_name::<K>() == std::any::type_name::<crate::Key>(),
            options: Options::new(),
            resume: None,
        }
    }
}
