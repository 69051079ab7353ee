//! Runs one test on several stores.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use distlock::store::Lock;
use distlock::{Lease, LockManager, MemoryStore};
use futures_util::future::join_all;
use harness::cluster::Cluster;
use harness::server::Server;

use crate::calls::FOR_EVER;

/// A time limit that only turns a hang into a failure.
pub(crate) const LONG: Duration = Duration::from_secs(60);

/// Makes a module for each store, with a test for each `async fn(&Fixture)`.
macro_rules! on_stores {
    ([$($store:ident),*], $tests:tt) => { $(crate::fixture::on_stores!($store $tests);)* };
    (postgres $tests:tt) => { #[cfg(feature = "postgres")] crate::fixture::on_stores!(@postgres $tests); };
    ($(@)? $store:ident [$($test:ident),* $(,)?]) => {
        mod $store {
            $(#[tokio::test]
            async fn $test() {
                let fixture = crate::fixture::Fixture::$store().await;
                fixture.locks.scope(Box::pin(super::$test(&fixture))).await;
            })*
        }
    };
}
pub(crate) use on_stores;

/// An empty store with two lock managers, which stand for two processes.
pub(crate) struct Fixture {
    pub(crate) url: String,
    /// Annotated functions use this one.
    pub(crate) locks: LockManager,
    pub(crate) other: LockManager,
    _servers: Box<dyn Any>,
}

impl Fixture {
    pub(crate) async fn memory() -> Fixture {
        let store = Arc::new(MemoryStore::new());
        let connect = async || LockManager::builder().store(store.clone()).ttl(FOR_EVER).build().await.unwrap();
        Fixture { url: "memory://".to_owned(), locks: connect().await, other: connect().await, _servers: Box::new(()) }
    }

    pub(crate) async fn redis() -> Fixture {
        let server = Server::start().await;
        Fixture::at(server.url(), server).await
    }

    pub(crate) async fn cluster() -> Fixture {
        let cluster = Cluster::start(3, 0).await;
        Fixture::at(cluster.url(), cluster).await
    }

    pub(crate) async fn redlock() -> Fixture {
        let servers = join_all((0..3).map(|_| Server::start())).await;
        let addresses: Vec<_> = servers.iter().map(Server::address).collect();
        Fixture::at(format!("redlock://{}", addresses.join(",")), servers).await
    }

    #[cfg(feature = "postgres")]
    pub(crate) async fn postgres() -> Fixture {
        let database = harness::postgres::Database::create().await;
        Fixture::at(database.url(), database).await
    }

    async fn at(url: String, servers: impl Any) -> Fixture {
        Fixture { locks: connect(&url).await, other: connect(&url).await, url, _servers: Box::new(servers) }
    }

    /// Whether another process is refused the lock.
    pub(crate) async fn is_locked(&self, key: &str) -> bool {
        match self.other.lock(key).acquire().await {
            Ok(guard) => guard.release().await.map(|()| false).unwrap(),
            Err(error) if error.is_busy() => true,
            Err(error) => panic!("{error}"),
        }
    }

    /// Waits until another process gets the lock.
    pub(crate) async fn is_freed(&self, key: &str) {
        self.other.lock(key).wait(LONG).acquire().await.unwrap().release().await.unwrap();
    }

    /// Deletes a lock behind the back of its holder.
    pub(crate) async fn delete(&self, key: &str, lease: &Lease) {
        let mut lock = Lock::new(key, lease.token(), FOR_EVER);
        (lock.owner, lock.timeout) = (OWNER, LONG);
        self.locks.store().release(&[lock], &|_, released| assert!(released.unwrap().held)).await;
    }
}

const OWNER: &str = "test";

/// Connects with limits that a slow machine doesn't reach.
pub(crate) async fn connect(url: &str) -> LockManager {
    let builder = LockManager::builder().url(url).owner(OWNER).ttl(FOR_EVER);
    let locks = builder.connect_timeout(LONG).command_timeout(LONG).build().await.unwrap();
    locks.migrate().await.unwrap();
    locks
}
