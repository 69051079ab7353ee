//! Defines a common interface for starting the non-Redis stores and injecting faults into them.

#[cfg(feature = "postgres")]
mod postgres;
#[cfg(feature = "mysql")]
mod mysql;
mod consensus;
mod kubernetes;
#[cfg(feature = "zookeeper")]
mod zookeeper;

use async_trait::async_trait;
use harness::folder::Folder;

use crate::loss::Stall;
use crate::plan::Fault;
use crate::settings::Topology;
use crate::watch;
use crate::world::World;

/// Controls the servers of a non-Redis store during a test run.
#[async_trait(?Send)]
pub(crate) trait Backend {
    /// Returns the addresses on which the servers listen for clients.
    fn addresses(&self) -> Vec<String>;

    /// Returns the store's URL for a comma-separated list of addresses.
    fn url(&self, hosts: &str) -> String;

    /// Injects a fault, and restores normal operation when the fault's duration is over.
    async fn inject(&self, world: &World, fault: &Fault);

    /// Polls the store and logs its locks to the journal, until the connection closes.
    async fn watch(&self, world: &World) {
        let _ = watch::list_locks(world).await;
    }

    /// Monitors the servers, and records the periods in which they respond too slowly to meet the
    /// test's time limits. The default implementation does nothing, because for most stores it is
    /// enough to detect when the whole machine stalls.
    async fn measure_stalls(&self, _stalls: &mut Vec<Stall>) {}

    /// Returns how many requests distlock has sent. A backend that implements `measure_stalls` must
    /// also implement this method.
    async fn requests(&self) -> Option<u64> {
        None
    }

    /// Returns the names of the store's entries for current lock holders and waiters.
    async fn entries(&self) -> Vec<String>;

    fn logs(&self) -> Vec<String>;
}

pub(crate) async fn start(topology: Topology, has_clock_faults: bool) -> Box<dyn Backend> {
    match topology {
        Topology::File => Box::new(Folder::new()),
        #[cfg(feature = "postgres")]
        Topology::Postgres => Box::new(postgres::start(has_clock_faults).await),
        #[cfg(feature = "mysql")]
        Topology::Mysql => Box::new(mysql::start().await),
        Topology::Etcd => Box::new(consensus::start_etcd().await),
        #[cfg(feature = "zookeeper")]
        Topology::Zookeeper => Box::new(zookeeper::start().await),
        Topology::Kubernetes => Box::new(kubernetes::Kubernetes::start().await),
        _ => unreachable!("this build can't start {topology:?} (clock faults: {has_clock_faults})"),
    }
}

#[async_trait(?Send)]
impl Backend for Folder {
    fn addresses(&self) -> Vec<String> {
        Vec::new()
    }

    fn url(&self, _: &str) -> String {
        self.url()
    }

    async fn inject(&self, _: &World, _: &Fault) {}

    async fn entries(&self) -> Vec<String> {
        holders_and_waiters(self.entries(""))
    }

    fn logs(&self) -> Vec<String> {
        Vec::new()
    }
}

fn holders_and_waiters(entries: Vec<(String, &str)>) -> Vec<String> {
    entries
        .into_iter()
        .filter(|(_, kind)| ["holds", "waits"].contains(kind))
        .map(|(key, _)| key)
        .collect()
}
