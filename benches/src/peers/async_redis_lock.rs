//! `async-redis-lock`: one locker for all tasks; it renews by itself.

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
            // What its documentation recommends.
            .extend(TTL / 3)
            // As often as a timer of tokio can; by default it waits 100 ms, and gives up after a
            // second.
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
