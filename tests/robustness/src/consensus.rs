//! etcd, ZooKeeper, or Kubernetes on etcd: how they are set up, and what breaks them. No fault here is noted as a loss, so none excuses
//! two holders, a falling token or a lost result.

use harness::etcd::{self, Etcd};
use harness::kubernetes::Kubernetes;
use harness::proxy::Proxy;
use harness::quorum::Quorum;
use harness::server::free_port;
use harness::zookeeper::{self, ZooKeeper};
use tokio::time::sleep;

use crate::plan::{Fault, FaultKind};
use crate::settings::Topology;

const NAMESPACE: &str = "locks";

pub(crate) enum Consensus {
    Etcd(Etcd),
    ZooKeeper(ZooKeeper),
    Kubernetes(Kubernetes),
}

impl Consensus {
    /// Elections are quick, so that a fault outlasts them.
    pub(crate) async fn start(topology: Topology) -> Consensus {
        if topology == Topology::Zookeeper {
            let config = "tickTime=500\nsyncLimit=4\ninitLimit=10".to_owned();
            return Consensus::ZooKeeper(
                zookeeper::Options { has_links: true, config, ..Default::default() }.start().await,
            );
        }
        let etcd = etcd::Options { has_links: true, election_timeout: 500, ..Default::default() }.start().await;
        if topology == Topology::Etcd {
            return Consensus::Etcd(etcd);
        }
        let kubernetes = Kubernetes::start_on(etcd).await;
        kubernetes.create_namespace(NAMESPACE).await;
        Consensus::Kubernetes(kubernetes)
    }

    pub(crate) fn quorum(&self) -> &Quorum {
        match self {
            Consensus::Etcd(etcd) | Consensus::Kubernetes(Kubernetes { etcd, .. }) => etcd,
            Consensus::ZooKeeper(ensemble) => ensemble,
        }
    }

    fn addresses(&self) -> Vec<String> {
        match self {
            Consensus::Kubernetes(kubernetes) => vec![kubernetes.address.clone()],
            _ => self.quorum().addresses.clone(),
        }
    }

    pub(crate) async fn links(&self) -> Vec<Proxy> {
        let mut links = Vec::new();
        for address in self.addresses() {
            links.push(Proxy::start_before(address, free_port()).await);
        }
        links
    }

    pub(crate) fn url(&self, links: &[Proxy]) -> String {
        let hosts =
            if links.is_empty() { self.addresses() } else { links.iter().map(Proxy::address).collect() }.join(",");
        match self {
            Consensus::Etcd(_) => format!("etcd://{hosts}"),
            Consensus::ZooKeeper(_) => format!("zookeeper://{hosts}?session_timeout=10"),
            Consensus::Kubernetes(kubernetes) => kubernetes.url_at(NAMESPACE, &hosts),
        }
    }

    /// The nodes of holders and waiters.
    pub(crate) async fn nodes(&self) -> Vec<String> {
        match self {
            Consensus::Etcd(etcd) => etcd
                .list("lock:")
                .await
                .into_iter()
                .map(|(name, _)| name)
                .filter(|name| !name.starts_with("lock:%"))
                .collect(),
            Consensus::ZooKeeper(ensemble) => ensemble
                .list("/distlock")
                .await
                .into_iter()
                .map(|(path, ..)| path)
                .filter(|path| path.contains("-lock-"))
                .collect(),
            Consensus::Kubernetes(kubernetes) => {
                let leases = kubernetes.leases(NAMESPACE).await;
                leases
                    .iter()
                    .filter_map(|lease| Some(lease["metadata"]["annotations"]["distlock/key"].as_str()?.to_owned()))
                    .collect()
            }
        }
    }

    pub(crate) async fn strike(&self, fault: &Fault) {
        let (quorum, lasts) = (self.quorum(), fault.lasts * 4);
        let leader = quorum.leader().await;
        let members = |count| quorum.members.iter().cycle().skip(leader).take(count).collect();
        let (victims, is_killed): (Vec<_>, _) = match (fault.kind, self) {
            (FaultKind::Freeze, _) => (members(1), false),
            (FaultKind::RestartWithData, _) => (members(1), true),
            (FaultKind::LoseQuorum, _) => (members(2), fault.victim.is_multiple_of(2)),
            (FaultKind::Pause | FaultKind::Crash, Consensus::Kubernetes(api)) => {
                (vec![&api.server], fault.kind == FaultKind::Crash)
            }
            _ => (Vec::new(), false),
        };
        if fault.kind == FaultKind::Isolate {
            quorum.isolate(leader);
        }
        for victim in &victims {
            if is_killed { victim.kill() } else { victim.freeze() }
        }
        sleep(lasts).await;
        quorum.rejoin();
        for victim in victims {
            if is_killed { victim.relaunch().await } else { victim.thaw() }
        }
        quorum.ready().await;
        if let Consensus::Kubernetes(kubernetes) = self {
            kubernetes.ready().await;
        }
    }
}
