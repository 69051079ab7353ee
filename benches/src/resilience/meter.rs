//! Runs a Redis or PostgreSQL server, and measures the load that clients put on it.

use harness::postgres::Postgres;
use harness::server::Server;

use super::service::Store;
use crate::forwarder;

/// A query for the number of buffer accesses. It uses `pg_stat_statements`, which, unlike
/// `pg_stat_database`, counts a statement's buffers as soon as the statement finishes.
const BUFFERS: &str = "SELECT coalesce(sum(shared_blks_hit + shared_blks_read), 0) \
                       FROM pg_stat_statements WHERE query NOT LIKE '%pg_stat_statements%'";

pub(super) struct Meter {
    store: Store,
    /// The URL for clients, which goes through a forwarder.
    pub(super) url: String,
}

pub(super) struct Cost {
    requests: usize,
    /// The number of commands, which is only measured on Redis.
    commands: Option<usize>,
    /// The number of shared buffer accesses, which is only measured on PostgreSQL.
    buffers: Option<usize>,
    bytes: usize,
}

impl Meter {
    /// Starts the store named at the beginning of `case`. The store is configured not to wait for
    /// disk writes.
    pub(super) async fn start(case: &str) -> Meter {
        let (store, effect) = if case.starts_with("Redis") {
            (Store::Redis(Server::start().await), forwarder::REDIS)
        } else {
            let options =
                Postgres::options().setting("shared_preload_libraries", "pg_stat_statements");
            let server = options.start().await;
            server.run("CREATE EXTENSION pg_stat_statements").await;
            server.run(&distlock::postgres::migration("public")).await;
            (Store::Postgres(server), forwarder::POSTGRES)
        };
        let url = store.url_at(&forwarder::before(store.address(), effect));
        Meter { store, url }
    }

    /// Returns the load that all clients caused while `work` ran.
    pub(super) async fn cost_of(&self, work: impl Future<Output = ()>) -> Cost {
        match &self.store {
            Store::Postgres(server) => {
                let before = number(server, BUFFERS).await;
                let traffic = traffic_of(work).await;
                let buffers = Some(number(server, BUFFERS).await - before);
                Cost { buffers, ..traffic }
            }
            store => {
                let client = redis::Client::open(store.url_at(&store.address())).unwrap();
                let mut connection = client.get_connection().unwrap();
                let before = commands(&mut connection);
                let traffic = traffic_of(work).await;
                // Subtract one, because our own first `INFO` request is included in the command
                // count.
                let commands = Some(commands(&mut connection) - before - 1);
                Cost {
                    commands,
                    ..traffic
                }
            }
        }
    }
}

impl Cost {
    /// Returns the table cells for requests, commands, buffers and bytes.
    pub(super) fn cells(&self) -> String {
        [
            Some(self.requests),
            self.commands,
            self.buffers,
            Some(self.bytes),
        ]
        .map(|count| count.map_or("-".to_owned(), |count| count.to_string()))
        .join(" | ")
    }
}

async fn traffic_of(work: impl Future<Output = ()>) -> Cost {
    let (requests, bytes) = (forwarder::requests(), forwarder::bytes());
    work.await;
    Cost {
        requests: forwarder::requests() - requests,
        commands: None,
        buffers: None,
        bytes: forwarder::bytes() - bytes,
    }
}

fn commands(connection: &mut redis::Connection) -> usize {
    let info: redis::InfoDict = redis::cmd("INFO").arg("stats").query(connection).unwrap();
    info.get("total_commands_processed").unwrap()
}

/// Runs a query that returns one number.
async fn number(server: &Postgres, sql: &str) -> usize {
    let value = server.query(sql).await.remove(0).remove(0);
    value.unwrap().parse().unwrap()
}
