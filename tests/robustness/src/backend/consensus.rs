//! Starts etcd, and injects faults into quorum-based stores. These stores must survive every fault
//! without losing data, so two holders of one lock, a decreasing fencing token or a lost result
//! always fails the test.

use async_trait::async_trait;
use harness::daemon::Daemon;
use harness::etcd::{Etcd, Options};
use harness::quorum::Quorum;
use tokio::time::sleep;

use super::Backend;
use crate::plan::{Fault, FaultKind};
use crate::world::World;

/// Starts a three-member cluster with a short election timeout, so that a new leader can be elected
/// before a fault ends.
pub(super) async fn start_etcd() -> Etcd {
    Options {
        has_links: true,
        election_timeout: 500,
        ..Options::default()
    }
    .start()
    .await
}

#[async_trait(?Send)]
impl Backend for Etcd {
    fn addresses(&self) -> Vec<String> {
        self.addresses.clone()
    }

    fn url(&self, hosts: &str) -> String {
        format!("etcd://{hosts}")
    }

    async fn inject(&self, _: &World, fault: &Fault) {
        inject(self, None, fault).await;
    }

    async fn entries(&self) -> Vec<String> {
        let names = self.list("lock:").await.into_iter().map(|(name, _)| name);
        names.filter(|name| !name.starts_with("lock:%")).collect()
    }

    fn logs(&self) -> Vec<String> {
        self.members.iter().map(Daemon::log).collect()
    }
}

/// Injects a fault into the cluster or the API server in front of it, and then restores normal
/// operation.
pub(super) async fn inject(quorum: &Quorum, api_server: Option<&Daemon>, fault: &Fault) {
    let leader = quorum.leader().await;
    let members = |count| {
        quorum
            .members
            .iter()
            .cycle()
            .skip(leader)
            .take(count)
            .collect()
    };
    let (victims, is_killed): (Vec<_>, _) = match fault.kind {
        FaultKind::Freeze => (members(1), false),
        FaultKind::RestartWithData => (members(1), true),
        FaultKind::LoseQuorum => (members(2), fault.victim.is_multiple_of(2)),
        FaultKind::Pause | FaultKind::Crash => {
            (Vec::from_iter(api_server), fault.kind == FaultKind::Crash)
        }
        _ => (Vec::new(), false),
    };
    if fault.kind == FaultKind::Isolate {
        quorum.isolate(leader);
    }
    for victim in &victims {
        if is_killed {
            victim.kill();
        } else {
            victim.freeze();
        }
    }
    sleep(fault.lasts * 4).await;
    quorum.rejoin();
    for victim in victims {
        if is_killed {
            victim.relaunch().await;
        } else {
            victim.thaw();
        }
    }
    quorum.ready().await;
}
