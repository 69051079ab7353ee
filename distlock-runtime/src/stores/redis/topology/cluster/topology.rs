//! The nodes of a cluster, and the slots that each of them has.

mod discovery;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use redis::ConnectionInfo;
use tokio::sync::{Mutex, Notify};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use super::Server;
use super::view::{SlotMap, View, ids_of};
use crate::clock::Time;
use crate::store::StoreError;
use crate::stores::Result;
use crate::stores::net::url::Host;

use crate::stores::redis::transport::client::Setup;
use crate::stores::redis::transport::connector::Target;
use crate::sync::RwLock;

/// If nodes haven't been asked for this long, the process was paused, and other nodes may have the
/// slots by now.
const MAX_AGE: Duration = Duration::from_secs(3);

/// For how long to wait for the other nodes once one has answered. This passes only if one of them
/// is silent.
const GRACE: Duration = Duration::from_millis(250);

/// When to forget a node that no other node knows any more. Whatever was under way there is over by
/// then.
const FORGET_AFTER: Duration = Duration::from_secs(60);

/// A cluster, and what is known of it.
pub(crate) struct Cluster {
    seeds: Vec<Host>,
    /// The settings of all connections. Its address doesn't matter.
    template: ConnectionInfo,
    setup: Arc<Setup>,
    state: RwLock<Topology>,
    /// Held by the caller that asks the nodes.
    refreshing: Mutex<()>,
    /// Held by a caller that timed out waiting for `asking`, so that only one of them asks the
    /// nodes.
    takeover: Mutex<()>,
    wakeup: Notify,
}

#[derive(Default)]
struct Topology {
    map: SlotMap,
    nodes: HashMap<Host, Node>,
    /// The ids of the nodes. They tell this cluster from others.
    ids: BTreeSet<String>,
    /// The addresses of all nodes, also of those without slots.
    addresses: HashSet<Host>,
    /// When the nodes were last asked.
    updated: Time,
}

struct Node {
    server: Arc<Server>,
    /// When another node last named it.
    seen: Time,
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seeds: Vec<_> = self.seeds.iter().map(Host::to_string).collect();
        write!(f, "the cluster of {}", seeds.join(", "))
    }
}

impl Cluster {
    pub(crate) fn new(seeds: Vec<Host>, template: ConnectionInfo, setup: Arc<Setup>) -> Cluster {
        Cluster {
            seeds,
            template,
            setup,
            state: RwLock::new(Topology::default()),
            refreshing: Mutex::default(),
            takeover: Mutex::default(),
            wakeup: Notify::new(),
        }
    }

    pub(super) fn connect_timeout(&self) -> Duration {
        self.setup.config.connect_timeout()
    }

    /// The node that has a slot, unless that is unknown or may be out of date.
    pub(super) fn trusted_owner(&self, slot: u16) -> Option<Arc<Server>> {
        let state = self.state.read();
        state.owner(slot).filter(|_| state.updated.age() < MAX_AGE)
    }

    pub(super) fn known_owner(&self, slot: u16) -> Option<Arc<Server>> {
        self.state.read().owner(slot)
    }

    /// Whether a node has this address, as far as it is known.
    pub(super) fn knows(&self, address: &Host) -> bool {
        self.state.read().addresses.contains(address)
    }

    /// The nodes that have slots.
    pub(super) fn owners(&self) -> Vec<Arc<Server>> {
        let state = self.state.read();
        let server = |address| Some(state.nodes.get(address)?.server.clone());
        state.map.owners().into_iter().filter_map(server).collect()
    }

    /// The node at an address that another node names.
    pub(super) fn node_at(&self, address: &Host) -> Arc<Server> {
        self.state.write().node(address, self)
    }

    /// Notes that another node has a slot now.
    pub(super) fn move_slot(&self, slot: u16, address: &Host) -> Arc<Server> {
        let mut state = self.state.write();
        state.map.move_slot(slot, address);
        state.node(address, self)
    }

    /// Has the nodes asked soon. Something has failed, perhaps because another node has taken over.
    pub(super) fn refresh_soon(&self) {
        self.wakeup.notify_one();
    }

    /// Takes in what nodes have said that were `asked` then, either about the same cluster as
    /// before or about a new one.
    fn merge(&self, views: &[View], is_new: bool, updated: Time) {
        let now = Time::now();
        let mut state = self.state.write();
        if is_new {
            state.map = SlotMap::default();
        }
        state.map.merge(views);
        state.updated = state.updated.max(updated);
        state.ids = ids_of(views);
        state.addresses = views.iter().flat_map(|view| view.nodes.clone()).collect();
        for claim in views.iter().flat_map(|view| &view.claims) {
            state.node(&claim.address, self);
        }
        for address in views.iter().flat_map(|view| &view.nodes) {
            if let Some(node) = state.nodes.get_mut(address) {
                node.seen = now;
            }
        }
        state
            .nodes
            .retain(|_, node| now.saturating_since(node.seen) < FORGET_AFTER);
    }

    fn updated(&self) -> Time {
        self.state.read().updated
    }
}

/// Returns the answers and the failures of some nodes. After the first answer, the others have only
/// a moment more.
pub(super) async fn gather<T: 'static>(
    tries: &mut JoinSet<Result<T>>,
) -> (Vec<T>, Vec<StoreError>) {
    let mut answers = Vec::new();
    let mut failures = Vec::new();
    let mut until = None;
    loop {
        let next = match until {
            Some(until) => timeout_at(until, tries.join_next()).await.ok().flatten(),
            None => tries.join_next().await,
        };
        match next {
            Some(Ok(Ok(answer))) => {
                answers.push(answer);
                until.get_or_insert(Instant::now() + GRACE);
            }
            Some(Ok(Err(error))) => failures.push(error),
            Some(Err(_)) => {}
            None => return (answers, failures),
        }
    }
}

impl Topology {
    fn owner(&self, slot: u16) -> Option<Arc<Server>> {
        self.nodes
            .get(self.map.owner(slot)?)
            .map(|node| node.server.clone())
    }

    fn node(&mut self, address: &Host, cluster: &Cluster) -> Arc<Server> {
        let node = self.nodes.entry(address.clone()).or_insert_with(|| {
            let target = Target::Server(Arc::new(address.with_settings(&cluster.template)));
            Node {
                server: Arc::new(Server::new(target, &cluster.setup)),
                seen: Time::now(),
            }
        });
        node.server.clone()
    }
}
