//! Helpers that build lock managers, and a fixture with an empty store and two managers.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use distlock::{LockManager, LockManagerBuilder, MemoryStore};
use harness::server::Server;

use crate::calls::{FOREVER, acquire_and_release};

/// A generous timeout whose only purpose is to turn a hang into a failure.
pub(crate) const LONG: Duration = Duration::from_secs(60);

/// The command timeout in tests that wait for a request to time out.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(1);

/// An empty store with two lock managers, which simulate two processes.
pub(crate) struct Fixture {
    pub(crate) url: String,
    pub(crate) locks: LockManager,
    pub(crate) other: LockManager,
    _servers: Box<dyn Any>,
}

impl Fixture {
    pub(crate) async fn memory() -> Fixture {
        let store = Arc::new(MemoryStore::new());
        let connect = async || {
            LockManager::builder()
                .store(store.clone())
                .ttl(FOREVER)
                .build()
                .await
                .unwrap()
        };
        Fixture {
            url: "memory://".to_owned(),
            locks: connect().await,
            other: connect().await,
            _servers: Box::new(()),
        }
    }

    pub(crate) async fn redis() -> Fixture {
        let server = Server::start().await;
        Fixture::at(server.url(), server).await
    }

    #[cfg(feature = "postgres")]
    pub(crate) async fn postgres() -> Fixture {
        let database = harness::postgres::Database::create().await;
        Fixture::at(database.url(), database).await
    }

    async fn at(url: String, servers: impl Any) -> Fixture {
        Fixture {
            locks: connect(&url).await,
            other: connect(&url).await,
            url,
            _servers: Box::new(servers),
        }
    }

    /// Returns whether the lock is busy for another process.
    pub(crate) async fn is_locked(&self, key: &str) -> bool {
        match self.other.lock(key).acquire().await {
            Ok(guard) => guard.release().await.map(|()| false).unwrap(),
            Err(error) if error.is_busy() => true,
            Err(error) => panic!("{error}"),
        }
    }

    /// Waits until another process can acquire the lock.
    pub(crate) async fn until_free(&self, key: &str) {
        acquire_and_release(self.other.lock(key).wait(LONG)).await;
    }
}

/// Returns a builder with no store set. Its ttl and timeouts are long enough for a slow machine.
pub(crate) fn base_builder() -> LockManagerBuilder {
    LockManager::builder()
        .ttl(FOREVER)
        .connect_timeout(LONG)
        .command_timeout(LONG)
}

pub(crate) fn builder(url: impl AsRef<str>) -> LockManagerBuilder {
    base_builder().url(url.as_ref())
}

/// Connects a lock manager with long timeouts, and creates the store's tables.
pub(crate) async fn connect(url: &str) -> LockManager {
    migrated(builder(url)).await
}

/// Connects a lock manager with short timeouts, for outage tests. On a slow machine, calls through
/// this manager may time out unless they use `retry` or `wait`.
pub(crate) async fn connect_fail_fast(url: &str) -> LockManager {
    migrated(
        builder(url)
            .connect_timeout(5 * TIMEOUT)
            .command_timeout(TIMEOUT),
    )
    .await
}

/// Returns a lock manager with a short command timeout, for a call that the store will never
/// answer. It connects with that call, so no request has to succeed in time.
pub(crate) fn for_a_timeout(url: &str) -> LockManager {
    builder(url).command_timeout(TIMEOUT).build_lazy().unwrap()
}

async fn migrated(builder: LockManagerBuilder) -> LockManager {
    let locks = builder.build().await.unwrap();
    locks.migrate().await.unwrap();
    locks
}
