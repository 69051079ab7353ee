//! Starts a store and the replicas of a service, each on its own host.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;

use harness::eventually::eventually;
use harness::network::{Host, Network};
use harness::program::Program;
use harness::tied::tied;
use tempfile::TempDir;

use crate::history::{History, Time, now};
use crate::stores::{NAME, Setup, Store};

/// A shell command that gives a program its own `/etc/hosts`. The mount is visible only in the
/// program's new namespace.
const WITH_HOSTS_FILE: &str = r#"mount --bind "$0" /etc/hosts && exec "$@""#;

pub(crate) struct Service {
    pub(crate) replicas: Vec<Replica>,
    pub(crate) store: Store,
    pub(crate) network: Network,
    folder: TempDir,
}

pub(crate) struct Replica {
    pub(crate) host: Host,
    program: Program,
    /// The file that the replica writes its events to. The replica's log file is in the same
    /// folder.
    output: PathBuf,
    killed: Option<Time>,
}

impl Service {
    /// Starts a store and three replicas, and waits until they are working. Returns `None` if the
    /// test has to be skipped.
    pub(crate) async fn start(setup: Setup) -> Option<Service> {
        let service = Service::spawn(setup).await?;
        service.until_working(Time::ZERO).await;
        Some(service)
    }

    /// Like [`start`](Self::start), but doesn't wait for the replicas.
    pub(crate) async fn spawn(setup: Setup) -> Option<Service> {
        let network = Network::create().await?;
        let store = Store::start(setup, &network).await;

        let folder = tempfile::tempdir().unwrap();
        let mut service = Service {
            replicas: Vec::new(),
            store,
            network,
            folder,
        };
        service.resolve_name(if setup == Setup::PostgresByNewName {
            1
        } else {
            2
        });

        for _ in 0..3 {
            service.add_replica().await;
        }
        Some(service)
    }

    /// Makes [`NAME`] resolve to the first `count` hosts of the store.
    pub(crate) fn resolve_name(&self, count: usize) {
        let entry = |host: &Host| format!("{} {NAME}\n", host.address);
        let entries: Vec<_> = self.store.hosts.iter().take(count).map(entry).collect();
        fs::write(self.folder.path().join("hosts"), entries.concat()).unwrap();
    }

    /// Starts another replica, and returns its index.
    pub(crate) async fn add_replica(&mut self) -> usize {
        let index = self.replicas.len();
        let host = self.network.add_host().await;
        let output = self.folder.path().join(format!("replica-{index}"));

        let binary = std::env::var("PARTITIONS_REPLICA")
            .unwrap_or_else(|_| env!("CARGO_BIN_EXE_partitioned-replica").to_owned());
        let mut replica: Command = tied("unshare");
        replica
            .args(["--mount", "sh", "-c", WITH_HOSTS_FILE])
            .arg(self.folder.path().join("hosts"))
            .arg(binary)
            .arg(self.folder.path());

        let mut command = host.enter(&replica);
        command
            .envs(self.store.variables())
            .stdout(File::create(&output).unwrap())
            .stderr(File::create(output.with_extension("log")).unwrap());

        self.replicas.push(Replica {
            host,
            program: Program::spawn(command).await,
            output,
            killed: None,
        });
        index
    }

    /// Makes a replica's host disappear without closing its connections.
    pub(crate) async fn vanish(&mut self, replica: usize) {
        let replica = &mut self.replicas[replica];
        self.network.isolate(&[&replica.host]).await;
        replica.program.kill();
        replica.killed = Some(now());
    }

    /// Cuts a replica and the store's primary off from all other hosts. The two can still reach
    /// each other.
    pub(crate) async fn isolate_with_primary(&self, replica: usize) {
        let side = [&self.replicas[replica].host, self.store.primary()];
        self.network.isolate(&side).await;
    }

    pub(crate) fn history(&self) -> History {
        let mut history = History::default();
        for (index, replica) in self.replicas.iter().enumerate() {
            let output = fs::read_to_string(&replica.output).unwrap();
            history.add(index, &output, replica.killed);
        }
        history
    }

    /// Returns the indexes of the replicas that haven't been killed.
    pub(crate) fn alive(&self) -> Vec<usize> {
        let indexes = 0..self.replicas.len();
        indexes
            .filter(|index| self.replicas[*index].killed.is_none())
            .collect()
    }

    /// Waits until exactly one replica is the leader, and returns its index.
    pub(crate) async fn leader(&self) -> usize {
        let mut leaders = Vec::new();
        eventually("one leader", || {
            leaders = self.history().leaders();
            std::future::ready(leaders.len() == 1)
        })
        .await;
        leaders[0]
    }

    /// Waits until every replica has paid an order placed after `since`, the `stock` lock has been
    /// acquired, the `report` job has run, and one replica is the leader.
    pub(crate) async fn until_working(&self, since: Time) {
        for replica in self.alive() {
            let has_paid = async || self.history().has_paid_new_order(replica, since);
            eventually(&format!("replica {replica} to pay a new order"), has_paid).await;
        }
        for key in ["stock", "report"] {
            eventually(key, async || self.history().has_begun(key, since)).await;
        }
        self.leader().await;
    }

    /// Waits until a replica has made `count` payments after `since`.
    pub(crate) async fn until_paid(&self, replica: usize, count: usize, since: Time) {
        let has_paid = async || self.history().payments(replica, since).len() >= count;
        eventually(&format!("the payments of replica {replica}"), has_paid).await;
    }

    /// Waits until a replica has logged an error that contains all of `texts`.
    pub(crate) async fn until_error(&self, replica: usize, texts: &[&str]) {
        let is_match =
            |line: &str| line.contains("ERROR") && texts.iter().all(|text| line.contains(text));
        let is_logged = async || self.replicas[replica].log().lines().any(is_match);
        eventually(&format!("replica {replica} to log {texts:?}"), is_logged).await;
    }
}

impl Replica {
    fn log(&self) -> String {
        fs::read_to_string(self.output.with_extension("log")).unwrap()
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            return;
        }

        for (index, replica) in self.replicas.iter().enumerate() {
            let log = replica.log();
            let lines: Vec<_> = log.lines().collect();
            let last_lines = lines[lines.len().saturating_sub(15)..].join("\n");
            eprintln!("The log of replica {index} ends with:\n{last_lines}");
        }
    }
}
