//! Provides the service under test, starts its store, and generates load.

use std::time::{Duration, Instant};

use distlock::{LockError, LockGuard, LockManager, distributed_lock};
use harness::etcd::{self, Etcd};
use harness::folder::Folder;
use harness::kubernetes::Kubernetes;
use harness::mysql::Mysql;
use harness::postgres::Postgres;
use harness::quorum::Quorum;
use harness::server::Server;
use harness::zookeeper::{self, ZooKeeper};
use tokio::time::sleep;

pub(super) enum Store {
    Redis(Server),
    Postgres(Postgres),
    Etcd(Etcd),
    ZooKeeper(ZooKeeper),
    Kubernetes(Kubernetes),
    Mysql(Mysql),
    Files(Folder),
}

impl Store {
    /// Starts the store named at the beginning of `case`.
    pub(super) async fn start(case: &str) -> Store {
        match case.split(',').next() {
            Some("Redis") => Store::Redis(
                Server::options()
                    .directive("appendonly", "yes")
                    .start()
                    .await,
            ),
            Some("MariaDB") => Store::Mysql(Mysql::on_disk().await),
            Some("files") => Store::Files(Folder::on_disk()),
            Some("etcd") => Store::Etcd(
                etcd::Options {
                    is_durable: true,
                    ..Default::default()
                }
                .start()
                .await,
            ),
            Some("ZooKeeper") => {
                // The test harness turns off the JVM's optimizing JIT compiler and `fsync`, so we
                // turn them back on.
                let flags = "-XX:TieredStopAtLevel=4".to_owned();
                let config = "maxSessionTimeout=4000000\nforceSync=yes".to_owned();
                Store::ZooKeeper(
                    zookeeper::Options {
                        flags,
                        config,
                        ..Default::default()
                    }
                    .start()
                    .await,
                )
            }
            Some("Kubernetes") => {
                let etcd = etcd::Options {
                    is_durable: true,
                    ..etcd::Options::single("")
                };
                let cluster = Kubernetes::start_on(etcd.start().await).await;
                cluster.create_namespace("locks").await;
                Store::Kubernetes(cluster)
            }
            _ => Store::Postgres(postgres().await),
        }
    }

    pub(super) fn quorum(&self) -> Option<&Quorum> {
        match self {
            Store::Etcd(cluster) => Some(cluster),
            Store::ZooKeeper(ensemble) => Some(ensemble),
            _ => None,
        }
    }

    pub(super) fn address(&self) -> String {
        match self {
            Store::Redis(server) => server.address(),
            Store::Postgres(server) => server.address(),
            Store::Etcd(cluster) => cluster.addresses.join(","),
            Store::ZooKeeper(ensemble) => ensemble.addresses.join(","),
            Store::Kubernetes(cluster) => cluster.address.clone(),
            Store::Mysql(server) => server.address(),
            Store::Files(_) => String::new(),
        }
    }

    pub(super) async fn connect(&self) -> LockManager {
        self.connect_at(&self.address()).await
    }

    pub(super) async fn connect_at(&self, address: &str) -> LockManager {
        connect(self.url_at(address)).await
    }

    pub(super) fn url_at(&self, address: &str) -> String {
        match self {
            Store::Redis(server) => server.url_at(address),
            Store::Postgres(server) => server.url_at(address),
            Store::Etcd(_) => format!("etcd://{address}"),
            Store::ZooKeeper(_) => format!("zookeeper://{address}"),
            Store::Kubernetes(cluster) => cluster.url_at("locks", address),
            Store::Mysql(server) => server.url_at(address),
            Store::Files(folder) => folder.url(),
        }
    }
}

pub(super) async fn postgres() -> Postgres {
    Postgres::options()
        .setting("fsync", "on")
        .setting("shared_buffers", "128MB")
        .start()
        .await
}

pub(super) async fn connect(url: String) -> LockManager {
    let locks = LockManager::connect(url).await.unwrap();
    locks.migrate().await.unwrap();
    locks
}

/// Creates `count` lock managers, one at a time. Unlike [`connect`], this doesn't run migrations,
/// so any tables must already exist.
pub(super) async fn replicas(url: &str, count: usize) -> Vec<LockManager> {
    let mut replicas = Vec::new();
    for number in 0..count {
        let builder = LockManager::builder()
            .url(url)
            .owner(format!("web-{number}/3121"));
        replicas.push(builder.build().await.unwrap());
    }
    replicas
}

/// Simulates a payment for a new order ID, so the lock is uncontended.
pub(super) async fn pay_any(work: Duration) -> Result<u64, LockError> {
    pay(fastrand::u64(..), work).await
}

#[distributed_lock(key = "order:<id>", ttl = "5s", wait = "10s", idempotent = "24h", on_drop = finish)]
async fn pay(id: u64, work: Duration) -> Result<u64, LockError> {
    if !work.is_zero() {
        sleep(work).await;
    }
    Ok(id)
}

/// Like [`pay`], but for stores that don't save results.
#[distributed_lock(key = "order:<id>", ttl = "5s", wait = "10s")]
pub(super) async fn lock_only(id: u64, work: Duration) -> Result<u64, LockError> {
    sleep(work).await;
    Ok(id)
}

/// Starts calls at a fixed rate, even if earlier calls haven't finished. `start` receives the time
/// at which its call was scheduled to begin.
pub(super) async fn open_loop(rate: f64, time: Duration, mut start: impl FnMut(Instant)) {
    let begin = Instant::now();
    for offset in (0_u32..)
        .map(|number| Duration::from_secs_f64(f64::from(number) / rate))
        .take_while(|offset| *offset < time)
    {
        if begin.elapsed() < offset {
            tokio::time::sleep_until((begin + offset).into()).await;
        }
        start(begin + offset);
    }
}

/// Acquires `count` locks, with keys numbered from `<prefix>:0`.
pub(super) async fn hold(
    locks: &LockManager,
    prefix: &str,
    count: u64,
    ttl: Duration,
) -> Vec<LockGuard> {
    let mut guards = Vec::new();
    for number in 0..count {
        guards.push(
            locks
                .lock(format!("{prefix}:{number}"))
                .ttl(ttl)
                .acquire()
                .await
                .unwrap(),
        );
    }
    guards
}

pub(super) fn lost(guards: &[LockGuard]) -> usize {
    guards
        .iter()
        .filter(|guard| !guard.lease().is_held())
        .count()
}

pub(super) const fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}
