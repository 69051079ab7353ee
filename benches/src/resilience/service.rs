//! Starts the store for a benchmark case, and connects lock managers to it.

use std::time::Duration;

use distlock::LockManager;
use harness::etcd::{self, Etcd};
use harness::folder::Folder;
use harness::kubernetes::Kubernetes;
use harness::mysql::Mysql;
use harness::postgres::Postgres;
use harness::quorum::Quorum;
use harness::server::Server;
use harness::zookeeper::{self, ZooKeeper};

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
        let locks = LockManager::connect(self.url_at(address)).await.unwrap();
        locks.migrate().await.unwrap();
        locks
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

async fn postgres() -> Postgres {
    Postgres::options()
        .setting("fsync", "on")
        .setting("shared_buffers", "128MB")
        .start()
        .await
}

/// Creates `count` lock managers, one at a time. Unlike [`Store::connect`], this doesn't run
/// migrations, so any tables must already exist.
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

pub(super) const fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}
