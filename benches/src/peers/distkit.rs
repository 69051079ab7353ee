//! `distkit`: its `Mutex` stands for one key, so that each task makes one and keeps it; it renews
//! by itself.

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
        // Its keys have no colons.
        let key = DistkitRedisKey::new_or_panic(key.replace(':', "_"));
        // As often as a timer of tokio can; by default it waits 50 ms.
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
