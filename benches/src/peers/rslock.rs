//! The `rslock` crate, used as its documentation describes. All tasks share one manager, and
//! long-held locks are acquired with its `using` method.

use std::time::Duration;

use rslock::{LockGuard, LockManager};

use super::by_hand::client;
use super::{Peer, Stay, TTL};

#[derive(Clone)]
pub(crate) struct Rslock(LockManager);

impl Rslock {
    pub(crate) async fn connect(urls: &[String]) -> Rslock {
        Rslock::with(LockManager::new(urls.iter().map(String::as_str).collect())).await
    }

    /// Connects with `TCP_NODELAY`, so that no request waits for the reply to an earlier one.
    pub(crate) async fn connect_with_nodelay(url: &str) -> Rslock {
        Rslock::with(LockManager::from_clients(vec![client(url, true)])).await
    }

    async fn with(mut locks: LockManager) -> Rslock {
        // Retry without a delay. rslock's delay is a random whole number of milliseconds below this
        // limit, so a 1 ms limit always gives zero. Under contention, this is the fastest setting,
        // although it sends the most commands.
        locks.set_retry(3, Duration::from_millis(1));
        // rslock connects lazily, so acquire one lock to open its connections.
        locks.acquire("first", TTL).await.unwrap().release().await;
        Rslock(locks)
    }
}

impl Peer for Rslock {
    type Held = LockGuard;

    async fn acquire(&self, key: &str) -> LockGuard {
        self.0.acquire(key, TTL).await.unwrap()
    }

    async fn release(held: LockGuard) {
        held.release().await;
    }

    async fn hold(&self, id: usize, stay: Stay) {
        // Ignore errors, because the benchmark counts lost locks by querying Redis.
        let _ = self
            .0
            .using(format!("held:{id}").as_bytes(), TTL, async || {
                stay.until_the_end().await;
            })
            .await;
    }
}
