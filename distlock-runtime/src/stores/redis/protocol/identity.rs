//! The names that a store uses in Redis, and the highest fencing token that it has seen.

use std::sync::atomic::{AtomicU64, Ordering};

use uuid::Uuid;

use super::value::Name;
use crate::FencingToken;
use crate::key::encode_hash_tag;
use crate::store::Lock;

/// The identity of one store, which is the same on all of its servers.
pub(crate) struct Identity {
    /// The prefix of the store's keys and of its channel.
    pub(crate) prefix: String,
    /// The store's random id in queues, in 32 characters. It is part of the name of its
    /// [`channel`](Self::channel).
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

    /// Returns the name of a lock's key in Redis.
    pub(crate) fn name_of<'a>(&'a self, lock: &Lock<'a>) -> Name<'a> {
        Name {
            prefix: &self.prefix,
            key: encode_hash_tag(lock.key),
        }
    }

    /// Returns the channel on which scripts notify the waiters of this store.
    pub(crate) fn channel(&self) -> String {
        format!("{}waiter:{}", self.prefix, self.name)
    }

    /// Records a fencing token that a server has issued.
    pub(crate) fn observe(&self, token: Option<FencingToken>) {
        if let Some(token) = token {
            self.highest_fence.fetch_max(token.get(), Ordering::Relaxed);
        }
    }

    pub(crate) fn highest_fence(&self) -> u64 {
        self.highest_fence.load(Ordering::Relaxed)
    }
}
