//! The `async-redis-lock` crate. All tasks share one locker, which renews locks automatically.

use std::time::Duration;

use async_redis_lock::{Lock, Locker, Options};

use super::{Peer, TTL};

#[derive(Clone)]
pub(crate) struct AsyncRedisLock {
    locker: Locker,
    options: Options,
}

impl AsyncRedisLock {
    pub(crate) async fn connect(url: &str) -> AsyncRedisLock {
        let options = Options::new()
            .ttl(TTL)
            // The crate's documentation recommends this interval.
            .extend(TTL / 3)
            // Retry as often as Tokio's timer allows. By default, the crate waits 100 ms between
            // attempts and gives up after a second.
            .retry(Duration::from_millis(1))
            .timeout(None);
        AsyncRedisLock {
            locker: Locker::from_redis_url(url).await.unwrap(),
            options,
        }
    }
}

impl Peer for AsyncRedisLock {
    type Held = Lock;

    async fn acquire(&self, key: &str) -> Lock {
        self.locker
            .acquire_with_options(&self.options, key)
            .await
            .unwrap()
    }

    async fn release(held: Lock) {
        held.release().await.unwrap();
    }
}
