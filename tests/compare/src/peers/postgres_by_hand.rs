//! Hand-written code for Postgres: a table with a row for each lock, and a pool of connections.

use std::pin::pin;

use deadpool::managed::{Manager, Metrics, Object, Pool, RecycleError, RecycleResult};
use tokio::time::timeout;
use tokio_postgres::{Client, Config, Error, NoTls, Statement};

use super::{Peer, Stay, TTL};

const TABLE: &str =
    "CREATE TABLE locks (key text PRIMARY KEY, token text NOT NULL, expires timestamptz NOT NULL)";

const ACQUIRE: &str = "INSERT INTO locks (key, token, expires) VALUES ($1, $2, clock_timestamp() + interval '3 s') \
                       ON CONFLICT (key) DO UPDATE SET token = excluded.token, expires = excluded.expires \
                       WHERE locks.expires <= clock_timestamp() RETURNING key";

/// A lock that has expired stays lost.
const RENEW: &str = "UPDATE locks SET expires = clock_timestamp() + interval '3 s' \
                     WHERE key = $1 AND token = $2 AND expires > clock_timestamp()";

/// Like distlock's release, this doesn't wait for the disk.
const RELEASE: &str = "DELETE FROM locks WHERE key = $1 AND token = $2 \
                       RETURNING set_config('synchronous_commit', 'off', true)";

#[derive(Clone)]
pub(crate) struct PostgresByHand(Pool<Connector>);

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
        PostgresByHand(
            Pool::builder(Connector(config))
                .max_size(10)
                .build()
                .unwrap(),
        )
    }

    async fn connection(&self) -> Object<Connector> {
        self.0.get().await.unwrap()
    }
}

impl Held {
    async fn renew(&self) {
        let connection = self.hand.connection().await;
        let renewed = connection
            .client
            .execute(&connection.renew, &[&self.key, &self.token])
            .await
            .unwrap();
        assert_eq!(renewed, 1, "it was ours");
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
        let mut end = pin!(stay.until_the_end());
        while timeout(TTL / 3, &mut end).await.is_err() {
            held.renew().await;
        }
        Self::release(held).await;
    }
}
