//! Starts each store in its various setups, with every server on its own host.

mod redis;

use std::path::Path;

use harness::daemon::Daemon;
use harness::eventually::eventually;
use harness::mysql::Mysql;
use harness::network::{Host, Network};
use harness::postgres::Postgres;
use tempfile::TempDir;

/// A host name that resolves to all servers of the store.
pub(crate) const NAME: &str = "store.locks.test";

/// The URL parameter that accepts asynchronous replicas.
pub(crate) const UNCHECKED: &str = "skip_check=replication";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Setup {
    /// One server.
    Redis,
    /// A primary and two replicas, with a sentinel on each of the three hosts.
    Sentinel,
    /// Like `Sentinel`, but with `replica_acks(1)`.
    SentinelWithAcks,
    /// Three primaries with one replica each.
    Cluster,
    /// A primary and an asynchronous standby, both listed in the URL. Payments are refused.
    Postgres,
    /// Like `Postgres`, but the URL contains only [`NAME`].
    PostgresByName,
    /// Like `Postgres`, but with `skip_check=replication`.
    PostgresUnchecked,
    /// Like `PostgresByName`, but with `skip_check=replication`.
    PostgresUncheckedByName,
    /// Like `PostgresUncheckedByName`, but the name initially resolves only to the primary.
    PostgresByNewName,
    /// A primary and a synchronous standby, both listed in the URL.
    PostgresSynchronous,
    /// A primary and an asynchronous replica, both listed in the URL. Payments are refused.
    Mariadb,
    /// Like `Mariadb`, but with `skip_check=replication`.
    MariadbUnchecked,
    /// A cluster of three members.
    Etcd,
}

pub(crate) struct Store {
    setup: Setup,
    servers: Servers,
    /// The hosts that run the store's servers. The first host initially stores the lock that the
    /// service uses for leader election.
    pub(crate) hosts: Vec<Host>,
    _folder: TempDir,
}

enum Servers {
    /// Servers that elect a new primary themselves, or that have no standby.
    Automatic {
        _daemons: Vec<Daemon>,
    },
    Postgres(Box<[Postgres; 2]>),
    Mariadb(Box<[Mysql; 2]>),
}

impl Store {
    pub(crate) async fn start(setup: Setup, network: &Network) -> Store {
        let count = match setup {
            Setup::Redis => 1,
            Setup::Sentinel | Setup::SentinelWithAcks | Setup::Etcd => 3,
            Setup::Cluster => 6,
            _ => 2,
        };
        let mut hosts = Vec::new();
        for _ in 0..count {
            hosts.push(network.add_host().await);
        }

        let temporary = tempfile::tempdir().unwrap();
        let folder = temporary.path();
        let automatic = |daemons| Servers::Automatic { _daemons: daemons };
        let servers = match setup {
            Setup::Redis => automatic(vec![redis::server(&hosts[0], folder, "").await]),
            Setup::Sentinel | Setup::SentinelWithAcks => {
                automatic(redis::sentinel(&hosts, folder).await)
            }
            Setup::Cluster => automatic(redis::cluster(&mut hosts, folder).await),
            Setup::Etcd => automatic(etcd(&mut hosts, folder).await),
            Setup::Postgres
            | Setup::PostgresByName
            | Setup::PostgresUnchecked
            | Setup::PostgresUncheckedByName
            | Setup::PostgresByNewName => postgres(&hosts, false).await,
            Setup::PostgresSynchronous => postgres(&hosts, true).await,
            Setup::Mariadb | Setup::MariadbUnchecked => mariadb(&hosts).await,
        };

        Store {
            setup,
            servers,
            hosts,
            _folder: temporary,
        }
    }

    /// Returns the environment variables that connect an instance of the service to this store.
    pub(crate) fn variables(&self) -> Vec<(&'static str, String)> {
        let hosts = list(&self.hosts, |host| host.address.to_string());
        let url = match self.setup {
            Setup::Redis => format!("redis://{hosts}"),
            Setup::Sentinel | Setup::SentinelWithAcks => format!("redis-sentinel://{hosts}#shop"),
            Setup::Cluster => format!("redis-cluster://{hosts}"),
            Setup::Etcd => format!("etcd://{hosts}"),
            Setup::Postgres | Setup::PostgresSynchronous => {
                format!("postgres://postgres@{hosts}/postgres")
            }
            Setup::PostgresByName => format!("postgres://postgres@{NAME}/postgres"),
            Setup::PostgresUnchecked => format!("postgres://postgres@{hosts}/postgres?{UNCHECKED}"),
            Setup::PostgresUncheckedByName | Setup::PostgresByNewName => {
                format!("postgres://postgres@{NAME}/postgres?{UNCHECKED}")
            }
            Setup::Mariadb => format!("mysql://app:secret@{hosts}/shop"),
            Setup::MariadbUnchecked => format!("mysql://app:secret@{hosts}/shop?{UNCHECKED}"),
        };

        let mut variables = vec![("DISTLOCK_URL", url)];
        if self.setup == Setup::SentinelWithAcks {
            variables.push(("DISTLOCK_REPLICA_ACKS", "1".to_owned()));
        }
        variables
    }

    /// Returns the host of the original primary.
    pub(crate) fn primary(&self) -> &Host {
        &self.hosts[0]
    }

    /// Returns the original primary of a PostgreSQL setup.
    pub(crate) fn postgres(&self) -> Option<&Postgres> {
        match &self.servers {
            Servers::Postgres(servers) => Some(&servers[0]),
            _ => None,
        }
    }

    /// Promotes the standby, as an operator would. Does nothing in setups that fail over
    /// automatically or have no standby.
    pub(crate) async fn promote(&self) {
        match &self.servers {
            Servers::Automatic { .. } => {}
            Servers::Postgres(servers) => servers[1].promote().await,
            Servers::Mariadb(servers) => servers[1].promote().await,
        }
    }

    /// Stops the former primary, as an operator would. Does nothing in setups that fail over
    /// automatically or have no standby.
    pub(crate) fn stop_former_primary(&self) {
        match &self.servers {
            Servers::Automatic { .. } => {}
            Servers::Postgres(servers) => servers[0].kill(),
            Servers::Mariadb(servers) => servers[0].kill(),
        }
    }
}

async fn postgres(hosts: &[Host], is_synchronous: bool) -> Servers {
    let options = Postgres::options().setting("fsync", "on");
    let primary = options.on(&hosts[0]).start().await;
    let standby = primary.standby_on(&hosts[1], is_synchronous).await;
    Servers::Postgres(Box::new([primary, standby]))
}

async fn mariadb(hosts: &[Host]) -> Servers {
    let primary = Mysql::on(&hosts[0], "--log-bin=changes --server-id=1").await;
    let replica = Mysql::on(&hosts[1], "--log-bin=changes --server-id=2 --read-only").await;
    replica.follow(&primary).await;
    eventually("the replica to connect", async || {
        !primary.query("SHOW SLAVE HOSTS").await.is_empty()
    })
    .await;
    Servers::Mariadb(Box::new([primary, replica]))
}

/// Starts an etcd cluster, and moves the etcd leader's host to the front of `hosts`.
async fn etcd(hosts: &mut [Host], folder: &Path) -> Vec<Daemon> {
    let cluster = list(hosts, |host| format!("{0}=http://{0}:2380", host.address));
    let mut members = Vec::new();
    for host in &*hosts {
        let (ip, data) = (host.address, folder.join(host.address.to_string()));
        let line = format!(
            "etcd --name {ip} --data-dir {} --unsafe-no-fsync --pre-vote --initial-cluster {cluster} \
             --listen-client-urls http://{ip}:2379 --advertise-client-urls http://{ip}:2379 \
             --listen-peer-urls http://{ip}:2380 --initial-advertise-peer-urls http://{ip}:2380",
            data.display()
        );
        members.push(host.daemon(&line, folder.join(format!("{ip}.log"))).await);
    }

    let leader = || {
        let mut members = members.iter();
        members.position(|member| member.log().contains("became leader"))
    };
    eventually("etcd to elect a leader", async || leader().is_some()).await;
    hosts.swap(0, leader().unwrap());
    members
}

/// Formats each host with `item`, and joins the results with commas.
fn list(hosts: &[Host], item: impl Fn(&Host) -> String) -> String {
    hosts.iter().map(item).collect::<Vec<_>>().join(",")
}
