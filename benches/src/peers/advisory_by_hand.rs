//! Hand-written code for PostgreSQL's advisory locks. Each waiting task has its own connection, and
//! acquires all of its locks with one prepared statement.

use std::sync::{Arc, Mutex};

use tokio_postgres::{Client, Config, NoTls, Statement};

use super::Peer;

/// Acquires the locks in the order of the array.
const ACQUIRE: &str =
    "SELECT pg_advisory_lock(hashtextextended(name, 0)) FROM unnest($1::text[]) name";

const RELEASE: &str = "SELECT pg_advisory_unlock_all()";

#[derive(Clone)]
pub(crate) struct AdvisoryByHand {
    config: Arc<Config>,
    idle: Arc<Mutex<Vec<Connection>>>,
}

/// A connection with its prepared statements.
struct Connection {
    client: Client,
    acquire: Statement,
    release: Statement,
}

pub(crate) struct Held {
    hand: AdvisoryByHand,
    connection: Connection,
}

impl AdvisoryByHand {
    pub(crate) fn new(url: &str) -> AdvisoryByHand {
        AdvisoryByHand {
            config: Arc::new(url.parse().unwrap()),
            idle: Arc::default(),
        }
    }

    async fn acquire_in_order(&self, keys: &[&str]) -> Held {
        let idle = self.idle.lock().unwrap().pop();
        let connection = match idle {
            Some(connection) => connection,
            None => self.connect().await,
        };

        let Connection {
            client, acquire, ..
        } = &connection;
        client.execute(acquire, &[&keys]).await.unwrap();
        Held {
            hand: self.clone(),
            connection,
        }
    }

    async fn connect(&self) -> Connection {
        let (client, driver) = self.config.connect(NoTls).await.unwrap();
        tokio::spawn(driver);
        Connection {
            acquire: client.prepare(ACQUIRE).await.unwrap(),
            release: client.prepare(RELEASE).await.unwrap(),
            client,
        }
    }
}

impl Peer for AdvisoryByHand {
    type Held = Held;

    async fn acquire(&self, key: &str) -> Held {
        self.acquire_in_order(&[key]).await
    }

    async fn acquire_pair(&self, hot: &str, other: &str) -> Vec<Held> {
        let keys = [hot.min(other), hot.max(other)];
        vec![self.acquire_in_order(&keys).await]
    }

    async fn release(Held { hand, connection }: Held) {
        let Connection {
            client, release, ..
        } = &connection;
        client.execute(release, &[]).await.unwrap();
        hand.idle.lock().unwrap().push(connection);
    }
}
