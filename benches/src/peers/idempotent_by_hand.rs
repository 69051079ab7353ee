//! Hand-written code for an idempotent call on Redis. It reads any saved result in the same round
//! trip as the `SET`, and saves the result when it releases the lock.

use redis::aio::MultiplexedConnection;
use redis::{cmd, pipe};

use super::{Peer, TTL};

const SAVE: &str = "if redis.call('GET', KEYS[1]) == ARGV[1] then redis.call('SET', KEYS[2], ARGV[2], 'PX', 86400000) \
                    return redis.call('DEL', KEYS[1]) end return 0";

#[derive(Clone)]
pub(crate) struct IdempotentByHand {
    connection: MultiplexedConnection,
    script: std::sync::Arc<str>,
}

pub(crate) struct Held {
    hand: IdempotentByHand,
    keys: [String; 2],
    token: String,
}

impl IdempotentByHand {
    pub(crate) async fn connect(url: &str) -> IdempotentByHand {
        let mut connection = super::by_hand::tuned_client(url)
            .get_multiplexed_async_connection()
            .await
            .unwrap();
        let script: String = cmd("SCRIPT")
            .arg("LOAD")
            .arg(SAVE)
            .query_async(&mut connection)
            .await
            .unwrap();
        IdempotentByHand {
            connection,
            script: script.into(),
        }
    }
}

impl Peer for IdempotentByHand {
    type Held = Held;

    async fn acquire(&self, key: &str) -> Held {
        let (mut hand, token) = (self.clone(), uuid::Uuid::new_v4().to_string());
        let (keys, mut both) = ([key.to_owned(), format!("{key}:result")], pipe());
        both.cmd("SET")
            .arg(key)
            .arg(&token)
            .arg("NX")
            .arg("PX")
            .arg(TTL.as_millis())
            .cmd("GET")
            .arg(&keys[1]);
        let answers: (bool, Option<String>) = both.query_async(&mut hand.connection).await.unwrap();
        assert_eq!(answers, (true, None), "the order is new");
        Held { hand, keys, token }
    }

    async fn release(
        Held {
            mut hand,
            keys,
            token,
        }: Held,
    ) {
        let mut save = cmd("EVALSHA");
        save.arg(&*hand.script)
            .arg(2)
            .arg(&keys)
            .arg(token)
            .arg(&keys[0]);
        assert!(
            save.query_async::<bool>(&mut hand.connection)
                .await
                .unwrap(),
            "it was ours"
        );
    }
}
