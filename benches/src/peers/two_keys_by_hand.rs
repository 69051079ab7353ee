//! Hand-written code for two keys on Redis. One script acquires both keys or neither, and another
//! script releases them.

use std::sync::Arc;

use redis::aio::MultiplexedConnection;
use redis::cmd;

use super::{Calls, Peer, TTL};

pub(super) const ACQUIRE: &str = "if redis.call('EXISTS', KEYS[1], KEYS[2]) > 0 then return 0 end \
                       for i = 1, 2 do redis.call('SET', KEYS[i], ARGV[1], 'PX', ARGV[2]) end return 1";

/// Releases the keys, and returns how many of them we still held.
pub(super) const RELEASE: &str = "local freed = 0 for i = 1, 2 do if redis.call('GET', KEYS[i]) == ARGV[1] then \
                       freed = freed + redis.call('DEL', KEYS[i]) end end return freed";

#[derive(Clone)]
pub(crate) struct TwoKeysByHand {
    connection: MultiplexedConnection,
    /// The hashes of the two scripts.
    acquire: Arc<str>,
    release: Arc<str>,
}

pub(crate) struct Held {
    hand: TwoKeysByHand,
    keys: [String; 2],
    token: String,
}

impl TwoKeysByHand {
    pub(crate) async fn connect(url: &str) -> TwoKeysByHand {
        let mut connection = super::by_hand::tuned_client(url)
            .get_multiplexed_async_connection()
            .await
            .unwrap();
        let acquire = load(&mut connection, ACQUIRE).await;
        let release = load(&mut connection, RELEASE).await;
        TwoKeysByHand {
            connection,
            acquire,
            release,
        }
    }

    async fn take(&mut self, keys: &[String; 2], token: &str) {
        let mut acquire = cmd("EVALSHA");
        acquire
            .arg(&*self.acquire)
            .arg(2)
            .arg(keys)
            .arg(token)
            .arg(TTL.as_millis());
        let is_ours: bool = acquire.query_async(&mut self.connection).await.unwrap();
        assert!(is_ours, "nobody else wants them");
    }

    async fn free(&mut self, keys: &[String; 2], token: &str) {
        let mut release = cmd("EVALSHA");
        release.arg(&*self.release).arg(2).arg(keys).arg(token);
        let freed: u32 = release.query_async(&mut self.connection).await.unwrap();
        assert_eq!(freed, 2, "both were ours");
    }
}

pub(super) async fn load(connection: &mut MultiplexedConnection, script: &str) -> Arc<str> {
    let hash: String = cmd("SCRIPT")
        .arg("LOAD")
        .arg(script)
        .query_async(connection)
        .await
        .unwrap();
    hash.into()
}

impl Peer for TwoKeysByHand {
    type Held = Held;

    async fn acquire(&self, key: &str) -> Held {
        let mut hand = self.clone();
        let keys = [format!("account:{key}"), format!("savings:{key}")];
        let token = uuid::Uuid::new_v4().to_string();
        hand.take(&keys, &token).await;
        Held { hand, keys, token }
    }

    async fn release(mut held: Held) {
        held.hand.free(&held.keys, &held.token).await;
    }

    /// Locks the same keys as the distlock contender, and clones the connection only once for all
    /// calls.
    async fn calls(&self, orders: &mut Calls) {
        let mut hand = self.clone();
        for id in orders {
            let keys = [format!("account:{id}"), format!("savings:{id}")];
            let token = uuid::Uuid::new_v4().to_string();
            hand.take(&keys, &token).await;
            hand.free(&keys, &token).await;
        }
    }
}
