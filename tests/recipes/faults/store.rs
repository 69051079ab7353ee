//! The server that stores the locks. Its clock can be advanced, so the tests can use the recipes'
//! real durations.

use std::cell::Cell;

use distlock::LockManager;
use harness::eventually::SOON;
use harness::postgres::{Postgres, Session};

const PREFIXES: [&str; 2] = ["first", "second"];

pub(crate) struct Store {
    server: Server,
    seconds_ahead: Cell<i64>,
}

enum Server {
    Redis(Box<harness::server::Server>),
    Postgres(Box<Postgres>, Session),
}

impl Store {
    pub(crate) async fn redis() -> Store {
        let server = harness::server::Server::options().own_clock().start().await;
        Store::on(Server::Redis(Box::new(server)))
    }

    /// Starts a Redis server whose data survives a [crash](Self::crash).
    pub(crate) async fn durable_redis() -> Store {
        let options = harness::server::Server::options()
            .own_clock()
            .directive("appendonly", "yes")
            .directive("appendfsync", "always");
        Store::on(Server::Redis(Box::new(options.start().await)))
    }

    pub(crate) async fn postgres() -> Store {
        let server = Postgres::options().own_clock().start().await;
        let session = server.session().await;
        let store = Store::on(Server::Postgres(Box::new(server), session));

        for prefix in PREFIXES {
            let builder = LockManager::builder().url(store.url(prefix)).migrate(true);
            let builder = builder.connect_timeout(SOON).command_timeout(SOON);
            builder.build().await.unwrap();
        }
        store
    }

    fn on(server: Server) -> Store {
        Store {
            server,
            seconds_ahead: Cell::new(0),
        }
    }

    /// Returns the store's URL with this key prefix. Clients with different prefixes don't share
    /// locks or results, which lets a test simulate a split brain with two primaries.
    pub(crate) fn url(&self, prefix: &str) -> String {
        let url = match &self.server {
            Server::Redis(server) => server.url(),
            Server::Postgres(server, _) => server.url(),
        };
        format!("{url}?prefix={prefix}")
    }

    /// Deletes all locks and saved results, and the in-progress markers of at-most-once calls.
    pub(crate) async fn erase(&self) {
        match &self.server {
            Server::Redis(server) => server.query::<()>(&redis::cmd("FLUSHALL")).await.unwrap(),
            Server::Postgres(_, session) => {
                for prefix in PREFIXES {
                    for table in ["callers", "locks", "results"] {
                        session
                            .query(&format!("DELETE FROM {prefix}.distlock_{table}"))
                            .await;
                    }
                }
            }
        }
    }

    /// Kills the server with SIGKILL, and restarts it from its data on disk. On PostgreSQL,
    /// [`erase`](Self::erase) doesn't work afterwards.
    pub(crate) async fn crash(&self) {
        match &self.server {
            Server::Redis(server) => {
                server.kill();
                server.relaunch().await;
            }
            Server::Postgres(server, _) => server.restart().await,
        }
    }

    pub(crate) fn advance(&self, seconds: i64) {
        let clock = match &self.server {
            Server::Redis(server) => server.clock(),
            Server::Postgres(server, _) => server.clock(),
        };
        self.seconds_ahead.update(|ahead| ahead + seconds);
        clock.unwrap().jump_to(self.seconds_ahead.get());
    }
}
