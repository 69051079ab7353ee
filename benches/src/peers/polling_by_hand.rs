//! Hand-written code that polls Redis for contended locks. It acquires two keys with one script, so
//! it never holds one key while it waits for the other. With a local mutex for each key, only one
//! task of a process polls for that key.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use redis::cmd;
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::by_hand::{self, client};
use super::two_keys_by_hand::{self, load};
use super::{Peer, TTL};

#[derive(Clone)]
pub(crate) struct PollingByHand {
    connection: MultiplexedConnection,
    /// The average pause between two attempts.
    pause: Duration,
    mutexes: Option<Arc<LocalMutexes>>,
    /// The hashes of the scripts.
    acquire_two: Arc<str>,
    release_one: Arc<str>,
    release_two: Arc<str>,
}

pub(crate) struct Held {
    hand: PollingByHand,
    keys: Vec<String>,
    token: String,
    /// Lets the process's next task in once the release has been answered.
    _local: Option<OwnedMutexGuard<()>>,
}

/// A Tokio mutex for each key that a task of this process holds or waits for.
#[derive(Default)]
struct LocalMutexes(std::sync::Mutex<HashMap<String, Weak<Mutex<()>>>>);

impl LocalMutexes {
    fn of(&self, key: &str) -> Arc<Mutex<()>> {
        let mut mutexes = self.0.lock().unwrap();
        if let Some(mutex) = mutexes.get(key).and_then(Weak::upgrade) {
            return mutex;
        }

        let mutex = Arc::default();
        mutexes.retain(|_, mutex| mutex.strong_count() > 0);
        mutexes.insert(key.to_owned(), Arc::downgrade(&mutex));
        mutex
    }
}

impl PollingByHand {
    pub(crate) async fn connect(url: &str, pause: Duration) -> PollingByHand {
        let client = client(url, true);
        let mut connection = client.get_multiplexed_async_connection().await.unwrap();
        PollingByHand {
            acquire_two: load(&mut connection, two_keys_by_hand::ACQUIRE).await,
            release_one: load(&mut connection, by_hand::RELEASE).await,
            release_two: load(&mut connection, two_keys_by_hand::RELEASE).await,
            connection,
            pause,
            mutexes: None,
        }
    }

    pub(crate) async fn with_mutex(url: &str, pause: Duration) -> PollingByHand {
        PollingByHand {
            mutexes: Some(Arc::default()),
            ..PollingByHand::connect(url, pause).await
        }
    }

    /// Polls until it has acquired all of `keys`, which contains one or two keys. Only the first
    /// key can be contended.
    async fn poll(&self, keys: Vec<String>) -> Held {
        let local = match &self.mutexes {
            Some(mutexes) => Some(mutexes.of(&keys[0]).lock_owned().await),
            None => None,
        };

        let token = uuid::Uuid::new_v4().to_string();
        let mut attempt = cmd(if keys.len() == 1 { "SET" } else { "EVALSHA" });
        match keys.as_slice() {
            [key] => attempt.arg(key).arg(&token).arg("NX").arg("PX"),
            _ => attempt
                .arg(&*self.acquire_two)
                .arg(2)
                .arg(&keys)
                .arg(&token),
        };
        attempt.arg(TTL.as_millis());

        let mut hand = self.clone();
        loop {
            let is_ours: bool = attempt.query_async(&mut hand.connection).await.unwrap();
            if is_ours {
                return Held {
                    hand,
                    keys,
                    token,
                    _local: local,
                };
            }

            // Add jitter, so that the callers don't poll in lockstep.
            tokio::time::sleep(self.pause.mul_f64(0.5 + fastrand::f64())).await;
        }
    }
}

impl Peer for PollingByHand {
    type Held = Held;

    async fn acquire(&self, key: &str) -> Held {
        self.poll(vec![key.to_owned()]).await
    }

    async fn acquire_pair(&self, hot: &str, other: &str) -> Vec<Held> {
        vec![self.poll(vec![hot.to_owned(), other.to_owned()]).await]
    }

    async fn release(mut held: Held) {
        let script = match held.keys.len() {
            1 => &held.hand.release_one,
            _ => &held.hand.release_two,
        };
        let mut release = cmd("EVALSHA");
        release.arg(&**script).arg(held.keys.len());
        release.arg(&held.keys).arg(&held.token);

        let connection = &mut held.hand.connection;
        let released: usize = release.query_async(connection).await.unwrap();
        assert_eq!(released, held.keys.len(), "they were ours");
    }
}
