//! The cached topology of a cluster: its nodes and the owner of each slot.
//!
//! # Data
//!
//! [`Topology`] holds the slot map, a `Server` for each node in use, and the IDs and addresses of
//! all nodes. Requests access it under a read lock. It is updated in two ways: a `MOVED` reply
//! moves one slot, and a refresh (`discovery.rs`) merges the views of several nodes (`view.rs`).
//!
//! # Invariants
//!
//! - A slot's owner is trusted only if the last refresh began less than [`MAX_AGE`] ago. Otherwise,
//!   requests refresh the map first. Relying on `MOVED` isn't enough, because a former primary that
//!   doesn't know it has been replaced may still grant locks.
//! - A refresh uses only views that contain most of the cached node IDs, so we don't follow a node
//!   that has joined another cluster. Only the seeds (the nodes in the URL) can make us switch
//!   clusters.
//! - A node keeps its `Server`, and that server's connections, until no view has mentioned the node
//!   for [`FORGET_AFTER`].

mod discovery;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use redis::ConnectionInfo;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::Server;
use super::view::{SlotMap, View, ids_of};
use crate::base::clock::Time;
use crate::base::task::TaskSet;
use crate::base::turns::Turns;
use crate::builtin::Result;
use crate::builtin::net::url::Host;
use crate::store::StoreError;

use crate::base::sync::RwLock;
use crate::builtin::redis::transport::client::Setup;
use crate::builtin::redis::transport::connector::Target;

/// The age at which the slot map becomes stale. An older map may have missed a failover, for
/// example while this process was paused.
const MAX_AGE: Duration = Duration::from_secs(3);

/// How long a request to several nodes waits for the remaining replies after the first success. The
/// full time elapses only if a node doesn't respond.
const GRACE: Duration = Duration::from_millis(250);

/// How long a node is kept after the cluster last reported it. This is long enough for requests to
/// that node to finish.
const FORGET_AFTER: Duration = Duration::from_secs(60);

/// A cluster, with its cached topology.
pub(crate) struct Cluster {
    /// The nodes that the URL names.
    seeds: Vec<Host>,
    /// The settings of all connections. The address is ignored.
    template: ConnectionInfo,
    setup: Arc<Setup>,
    state: RwLock<Topology>,
    /// Lets the application's callers share a refresh.
    callers: Turns,
    /// Lets the watchdog's tasks share a refresh. They never wait for a caller.
    watchdog: Turns,
    /// Wakes the background task for an early refresh.
    wakeup: Notify,
    /// The number of background refresh intervals that have passed since the last request.
    idle_periods: AtomicU32,
}

/// The nodes and slots, as of the last refresh.
#[derive(Default)]
struct Topology {
    map: SlotMap,
    /// The nodes that we may send requests to: slot owners, seeds and redirect targets.
    nodes: HashMap<Host, Node>,
    /// The ids of all nodes, which distinguish this cluster from others.
    ids: BTreeSet<String>,
    /// The addresses of all nodes, including those without slots.
    addresses: HashSet<Host>,
    /// The start of the last successful refresh.
    updated: Time,
}

struct Node {
    server: Arc<Server>,
    /// When the node last appeared in a view.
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
            callers: Turns::default(),
            watchdog: Turns::default(),
            wakeup: Notify::new(),
            idle_periods: AtomicU32::new(0),
        }
    }

    pub(super) fn connect_timeout(&self) -> Duration {
        self.setup.config.connect_timeout()
    }

    /// Returns the owner of a slot, unless it is unknown or the map is stale.
    pub(super) fn trusted_owner(&self, slot: u16) -> Option<Arc<Server>> {
        self.record_use();

        let state = self.state.read();
        let owner = state.owner(slot)?;
        if state.updated.age() < MAX_AGE {
            Some(owner)
        } else {
            None
        }
    }

    /// Returns the owner of a slot, even if the map is stale.
    pub(super) fn known_owner(&self, slot: u16) -> Option<Arc<Server>> {
        self.state.read().owner(slot)
    }

    /// Returns the slot of a lock.
    pub(super) fn slot(&self, key: &str) -> u16 {
        self.setup.identity.slot(key)
    }

    /// Returns `true` if the last refresh found a node with this address.
    pub(super) fn knows(&self, address: &Host) -> bool {
        self.state.read().addresses.contains(address)
    }

    /// Returns the nodes that own slots.
    pub(super) fn owners(&self) -> Vec<Arc<Server>> {
        let state = self.state.read();
        let server = |address| Some(state.nodes.get(address)?.server.clone());
        state.map.owners().into_iter().filter_map(server).collect()
    }

    /// Returns the node at an address, and adds it if it is new.
    pub(super) fn node_at(&self, address: &Host) -> Arc<Server> {
        self.state.write().node(address, self)
    }

    /// Records a `MOVED` reply, and returns the slot's new owner.
    pub(super) fn move_slot(&self, slot: u16, address: &Host) -> Arc<Server> {
        let mut state = self.state.write();
        state.map.move_slot(slot, address);
        state.node(address, self)
    }

    /// Tells the background task to refresh the topology from all nodes soon. Called when a request
    /// fails, because the node may have failed over.
    pub(super) fn refresh_soon(&self) {
        self.wakeup.notify_one();
    }

    /// Merges the views from a refresh that began at `updated`. If `is_new` is set, the views
    /// describe a different cluster, so their epochs can't be compared with the cached epochs and
    /// the slot map is reset.
    fn merge(&self, views: &[View], is_new: bool, updated: Time) {
        let now = Time::now();
        let mut state = self.state.write();

        if is_new {
            state.map = SlotMap::default();
        }
        state.map.merge(views);

        // Never move this time backward. Two refreshes can overlap, and the older one may finish
        // last.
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

    /// Records that the cluster is in use, so that the background task keeps refreshing.
    fn record_use(&self) {
        // Check before writing, so that most requests only read the counter and their threads don't
        // contend for its cache line.
        if self.idle_periods.load(Ordering::Relaxed) > 0 {
            self.idle_periods.store(0, Ordering::Relaxed);
        }
    }

    fn is_stale(&self) -> bool {
        self.updated().age() >= MAX_AGE
    }

    fn updated(&self) -> Time {
        self.state.read().updated
    }
}

/// Collects the results and the errors of concurrent tasks. After the first success, waits at most
/// [`GRACE`] for the others.
pub(super) async fn gather<T: Send + 'static>(
    tries: &mut TaskSet<Result<T>>,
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

    /// Returns the node at an address, and adds it if it is new.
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
