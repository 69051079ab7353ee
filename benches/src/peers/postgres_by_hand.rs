//! Hand-written code for Postgres: a table with a row for each lock, a pool of connections, and one
//! task that renews all held locks in batches.

use std::collections::{HashMap, HashSet};
use std::pin::pin;
use std::sync::{Arc, Mutex};

use deadpool::managed::{Manager, Metrics, Object, Pool, RecycleError, RecycleResult};
use futures_util::future::{Either, select};
use tokio::sync::oneshot;
use tokio_postgres::{Client, Config, Error, NoTls, Statement};

use super::{Peer, Stay, TTL};

const TABLE: &str =
    "CREATE TABLE locks (key text PRIMARY KEY, token text NOT NULL, expires timestamptz NOT NULL)";

const ACQUIRE: &str = "INSERT INTO locks (key, token, expires) VALUES ($1, $2, clock_timestamp() + interval '3 s') \
                       ON CONFLICT (key) DO UPDATE SET token = excluded.token, expires = excluded.expires \
                       WHERE locks.expires <= clock_timestamp() RETURNING key";

/// How many locks one statement renews. The hand-written Redis lock uses the same batch size.
const BATCH: usize = 256;

/// Renews locks, and returns the tokens of those that it renewed. An expired lock isn't revived.
const RENEW: &str = "UPDATE locks SET expires = clock_timestamp() + interval '3 s' \
                     FROM unnest($1::text[], $2::text[]) held (key, token) \
                     WHERE locks.key = held.key AND locks.token = held.token \
                     AND locks.expires > clock_timestamp() RETURNING locks.token";

/// Releases a lock. Like distlock, it doesn't wait for the release to be flushed to disk.
const RELEASE: &str = "DELETE FROM locks WHERE key = $1 AND token = $2 \
                       RETURNING set_config('synchronous_commit', 'off', true)";

#[derive(Clone)]
pub(crate) struct PostgresByHand {
    pool: Pool<Connector>,
    /// The locks to renew, by token.
    renewals: Arc<Mutex<HashMap<String, Renewal>>>,
}

struct Renewal {
    key: String,
    /// Tells the holder that its lock is lost.
    lost: oneshot::Sender<()>,
}

pub(crate) struct Held {
    hand: PostgresByHand,
    key: String,
    token: String,
}

struct Connector(Config);

/// A connection with its prepared statements.
struct Connection {
    client: Client,
    acquire: Statement,
    renew: Statement,
    release: Statement,
}

impl Manager for Connector {
    type Type = Connection;
    type Error = Error;

    async fn create(&self) -> Result<Connection, Error> {
        let (client, driver) = self.0.connect(NoTls).await?;
        tokio::spawn(driver);
        let (acquire, renew, release) = (
            client.prepare(ACQUIRE).await?,
            client.prepare(RENEW).await?,
            client.prepare(RELEASE).await?,
        );
        Ok(Connection {
            client,
            acquire,
            renew,
            release,
        })
    }

    async fn recycle(&self, connection: &mut Connection, _: &Metrics) -> RecycleResult<Error> {
        if connection.client.is_closed() {
            Err(RecycleError::message("it is closed"))
        } else {
            Ok(())
        }
    }
}

impl PostgresByHand {
    pub(crate) async fn connect(url: &str) -> PostgresByHand {
        let config: Config = url.parse().unwrap();
        let (client, driver) = config.connect(NoTls).await.unwrap();
        tokio::spawn(driver);
        client.batch_execute(TABLE).await.unwrap();
        let hand = PostgresByHand {
            pool: Pool::builder(Connector(config))
                .max_size(10)
                .build()
                .unwrap(),
            renewals: Arc::default(),
        };
        tokio::spawn(hand.clone().renew());
        hand
    }

    async fn connection(&self) -> Object<Connector> {
        self.pool.get().await.unwrap()
    }

    async fn renew(self) {
        let mut ticks = tokio::time::interval(TTL / 3);
        loop {
            ticks.tick().await;
            let (keys, tokens) = self.keys_and_tokens();
            for (keys, tokens) in keys.chunks(BATCH).zip(tokens.chunks(BATCH)) {
                self.renew_batch(keys, tokens).await;
            }
        }
    }

    fn keys_and_tokens(&self) -> (Vec<String>, Vec<String>) {
        let renewals = self.renewals.lock().unwrap();
        renewals
            .iter()
            .map(|(token, renewal)| (renewal.key.clone(), token.clone()))
            .unzip()
    }

    /// Renews these locks with one statement, and notifies the holders of any that were lost.
    async fn renew_batch(&self, keys: &[String], tokens: &[String]) {
        let connection = self.connection().await;
        let rows = connection
            .client
            .query(&connection.renew, &[&keys, &tokens])
            .await
            .unwrap();
        if rows.len() == tokens.len() {
            return;
        }
        let renewed: HashSet<&str> = rows.iter().map(|row| row.get(0)).collect();
        let mut renewals = self.renewals.lock().unwrap();
        for token in tokens {
            // Report a lock as lost if it wasn't renewed and is still in `renewals`. A lock that
            // was released in the meantime has already been removed from that map.
            if !renewed.contains(token.as_str())
                && let Some(renewal) = renewals.remove(token)
            {
                let _ = renewal.lost.send(());
            }
        }
    }
}

impl Peer for PostgresByHand {
    type Held = Held;

    async fn acquire(&self, key: &str) -> Held {
        let held = Held {
            hand: self.clone(),
            key: key.to_owned(),
            token: uuid::Uuid::new_v4().to_string(),
        };
        let connection = self.connection().await;
        let acquired = connection
            .client
            .execute(&connection.acquire, &[&held.key, &held.token])
            .await
            .unwrap();
        assert_eq!(acquired, 1, "nobody else wants it");
        held
    }

    async fn release(Held { hand, key, token }: Held) {
        let connection = hand.connection().await;
        let released = connection
            .client
            .execute(&connection.release, &[&key, &token])
            .await
            .unwrap();
        assert_eq!(released, 1, "it was ours");
    }

    async fn hold(&self, id: usize, stay: Stay) {
        let held = self.acquire(&format!("held:{id}")).await;
        let (lost, was_lost) = oneshot::channel();
        let renewal = Renewal {
            key: held.key.clone(),
            lost,
        };
        self.renewals
            .lock()
            .unwrap()
            .insert(held.token.clone(), renewal);
        let end = pin!(stay.until_the_end());
        if let Either::Right(_) = select(end, was_lost).await {
            // Don't report the lost lock here, because the benchmark counts lost locks by querying
            // the server.
            return;
        }
        self.renewals.lock().unwrap().remove(&held.token);
        Self::release(held).await;
    }
}
