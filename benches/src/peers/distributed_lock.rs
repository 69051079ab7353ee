//! The `distributed-lock` crate. A provider creates a lock for each call, and the lock's handle
//! renews it automatically.

use std::sync::Arc;

use distributed_lock_core::traits::{DistributedLock as _, LockHandle as _, LockProvider as _};
use distributed_lock_redis::{RedisDistributedLock, RedisLockProvider};

use super::{Peer, TTL};

#[derive(Clone)]
pub(crate) struct DistributedLock(Arc<RedisLockProvider>);

impl DistributedLock {
    pub(crate) async fn connect(urls: &[String]) -> DistributedLock {
        // Scale the renewal interval and the minimum validity to our ttl, in the same proportions
        // as the crate's defaults.
        let provider = RedisLockProvider::builder()
            .expiry(TTL)
            .extension_cadence(TTL / 3)
            .min_validity(TTL.mul_f64(0.9));
        DistributedLock(Arc::new(provider.urls(urls).build().await.unwrap()))
    }
}

impl Peer for DistributedLock {
    type Held = <RedisDistributedLock as distributed_lock_core::traits::DistributedLock>::Handle;

    async fn acquire(&self, key: &str) -> Self::Held {
        self.0
            .create_lock(key)
            .acquire(None)
            .await
            .expect("`acquire` of a lock that nobody has")
    }

    async fn release(held: Self::Held) {
        held.release().await.unwrap();
    }
}
