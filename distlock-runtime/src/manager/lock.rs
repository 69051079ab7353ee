//! Begins the request for a lock.

use super::{LockManager, LockRequest, scope};
use crate::types::options::Options;

/// # Lock
impl LockManager {
    /// Asks for the lock on `key`. A key has 1 to 1,024 bytes.
    pub fn lock(&self, key: impl Into<String>) -> LockRequest {
        self.lock_all([key])
    }

    /// Asks for several locks, from 1 to 256. You get all of them or none.
    ///
    /// All callers take the locks in the same order, so that no two wait for each other. With
    /// [`wait`](LockRequest::wait), a call holds its first locks while it waits for the rest.
    #[doc(alias("multi_lock"))]
    pub fn lock_all<K: Into<String>>(&self, keys: impl IntoIterator<Item = K>) -> LockRequest {
        LockRequest {
            engine: scope::intercepted(self.engine.clone()),
            keys: keys.into_iter().map(Into::into).collect(),
            options: Options::new(),
        }
    }
}
