//! Who a store is for its servers.

use std::sync::atomic::{AtomicU64, Ordering};

use uuid::Uuid;

use crate::FencingToken;

/// Who a store is for its servers.
pub(crate) struct Identity {
    /// The store's name in queues: 32 characters. Scripts notify a waiting caller on a channel with this name.
    pub(crate) name: String,
    /// The highest fencing token that this store has seen. The next one will be above it, even if the server forgets its last token.
    highest_fence: AtomicU64,
}

impl Identity {
    pub(crate) fn new() -> Identity {
        Identity { name: Uuid::new_v4().simple().to_string(), highest_fence: AtomicU64::new(0) }
    }

    pub(crate) fn saw(&self, token: Option<FencingToken>) {
        if let Some(token) = token {
            self.highest_fence.fetch_max(token.get(), Ordering::Relaxed);
        }
    }

    pub(crate) fn highest_fence(&self) -> u64 {
        self.highest_fence.load(Ordering::Relaxed)
    }
}
