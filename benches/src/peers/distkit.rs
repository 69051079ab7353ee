//! The `distkit` crate. Its `Mutex` represents a single key, so we create one for each acquisition.
//! It renews locks automatically.

use std::sync::Arc;
use std::time::Duration;

use distkit::DistkitRedisKey;
use distkit::lock::{LockOptions, Mutex, MutexGuard};
use redis::Client;
use redis::aio::ConnectionManager;

use super::{Peer, TTL};

#[derive(Clone)]
pub(crate) struct Distkit(ConnectionManager);

impl Distkit {
    pub(crate) async fn connect(url: &str) -> Distkit {
        Distkit(
            ConnectionManager::new(Client::open(url).unwrap())
                .await
                .unwrap(),
        )
    }

    fn mutex(&self, key: &str) -> Arc<Mutex> {
        // distkit doesn't allow colons in keys.
        let key = DistkitRedisKey::new_or_panic(key.replace(':', "_"));
        // Retry as often as Tokio's timer allows. By default, the crate waits 50 ms between
        // attempts.
        let options = LockOptions::builder(key, self.0.clone())
            .ttl(TTL)
            .retry_interval(Duration::from_millis(1));
        Mutex::new(options.build())
    }
}

impl Peer for Distkit {
    type Held = MutexGuard;

    async fn acquire(&self, key: &str) -> MutexGuard {
        self.mutex(key).lock().await.unwrap()
    }

    async fn release(held: MutexGuard) {
        held.release().await.unwrap();
    }

    async fn calls(&self, orders: &mut super::Calls) {
        for id in orders {
            self.mutex(&format!("order:{id}"))
                .try_lock()
                .await
                .unwrap()
                .release()
                .await
                .unwrap();
        }
    }
}
