//! Who a store is for its servers.

use std::sync::atomic::{AtomicU64, Ordering};

use uuid::Uuid;

use super::value::Name;
use crate::FencingToken;
use crate::key::encode_hash_tag;
use crate::store::Lock;

/// Who a store is for its servers.
pub(crate) struct Identity {
    /// What the names of its keys and of its channel begin with.
    pub(crate) prefix: String,
    /// The store's name in queues: 32 characters. Scripts notify a waiting caller on a channel with
    /// this name.
    pub(crate) name: String,
    /// The highest fencing token that this store has seen. The next one will be above it, even if
    /// the server forgets its last token.
    highest_fence: AtomicU64,
}

impl Identity {
    pub(crate) fn new(prefix: String) -> Identity {
        Identity {
            prefix,
            name: Uuid::new_v4().simple().to_string(),
            highest_fence: AtomicU64::new(0),
        }
    }

    /// The lock's name on a server.
    pub(crate) fn name_of<'a>(&'a self, lock: &Lock<'a>) -> Name<'a> {
        Name {
            prefix: &self.prefix,
            key: encode_hash_tag(lock.key),
        }
    }

    /// The channel on which scripts notify the waiting callers of this store.
    pub(crate) fn channel(&self) -> String {
        format!("{}waiter:{}", self.prefix, self.name)
    }

    pub(crate) fn observe(&self, token: Option<FencingToken>) {
        if let Some(token) = token {
            self.highest_fence.fetch_max(token.get(), Ordering::Relaxed);
        }
    }

    pub(crate) fn highest_fence(&self) -> u64 {
        self.highest_fence.load(Ordering::Relaxed)
    }
}
