//! Starts and controls the servers of a run. Besides the topology's own servers, there is one Redis
//! server for the data that the locks protect. No faults are injected into that server.

use std::path::Path;
use std::time::Duration;

use harness::cluster::Cluster;
use harness::eventually::within;
use harness::proxy::Proxy;
use harness::sentinel::{Guarded, Passwords, SERVICE, Sentinel};
use harness::server::{Server, free_port};
use redis::cmd;
use tokio::time::sleep;

use crate::backend::{self, Backend};
use crate::client::calls::{KEYS, current_order};
use crate::journal::Journal;
use crate::loss::{CONFIRMED_FAILOVER, FAILOVER, slot_range};
use crate::replication::Offsets;
use crate::rights;
use crate::scale::scaled;
use crate::settings::Topology;
use crate::timestamp::Timestamp;

/// The time limit for servers to agree on their roles after a fault. Sentinels may take 30 s to
/// correct a server with an unexpected role.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(90);

/// How long a client may take to disconnect from the old primary after a failover. This is the
/// documented 1.5 s, plus a margin in case the client's process is paused.
const FAILOVER_DISCOVERY: Duration = Duration::from_secs(4);

/// The number of independent servers for Redlock.
const SERVERS: usize = 5;
/// How many primaries a cluster has.
const PRIMARIES: usize = 3;

pub(crate) struct World {
    pub(crate) topology: Topology,
    pub(crate) journal: Journal,
    pub(crate) store: Server,
    /// The proxies that all clients share on Sentinel and Redis Cluster, where clients discover the
    /// servers automatically. Each server announces its proxy's address as its own, so replicas and
    /// sentinels also connect through that proxy ([`Server::link`]). The proxy recognizes client
    /// connections by their user name, which lets the test partition each group separately. The
    /// cluster bus uses separate proxies.
    shared: Vec<Proxy>,
    /// How many replicas have to acknowledge a lock. The value is derived from the seed.
    pub(crate) acks: u32,
    /// Whether the clocks of servers and clients can be changed.
    pub(crate) has_clock_faults: bool,
    servers: Servers,
    pub(crate) offsets: Offsets,
}

enum Servers {
    Plain(Vec<Server>),
    Guarded(Guarded),
    Cluster(Cluster),
    Other(Box<dyn Backend>),
}

impl World {
    pub(crate) async fn start(
        topology: Topology,
        folder: &Path,
        seed: u64,
        has_clock_faults: bool,
    ) -> World {
        let options = Server::options().user(rights::rules(topology));
        let options = if has_clock_faults {
            options.own_clock()
        } else {
            options
        };
        let mut acks = 0;
        let servers = match topology {
            Topology::Single | Topology::Bare | Topology::Redlock => {
                let mut servers = Vec::new();
                let count = if topology == Topology::Redlock {
                    SERVERS
                } else {
                    1
                };
                for _ in 0..count {
                    servers.push(options.clone().start().await);
                }
                Servers::Plain(servers)
            }
            Topology::Sentinel => {
                acks = [0, 1, 2][usize::try_from(seed % 3).unwrap_or_default()];
                Servers::Guarded(
                    Guarded::start_with(2, options.linked(), Passwords::default()).await,
                )
            }
            Topology::Cluster => {
                acks = u32::from(!seed.is_multiple_of(3));
                // Set the node timeout as a startup option, so that it also applies after a
                // restart. With the default of 15 s, a node refuses to vote for a replica again for
                // half a minute, and by then the replica's data is considered too old.
                let options = options.linked().directive("cluster-node-timeout", "2000");
                Servers::Cluster(Cluster::start_with(PRIMARIES, PRIMARIES, options).await)
            }
            _ => Servers::Other(backend::start(topology, has_clock_faults).await),
        };
        let journal = Journal::open(&folder.join("journal"));
        let mut world = World {
            topology,
            journal,
            store: Server::start().await,
            shared: Vec::new(),
            acks,
            has_clock_faults,
            servers,
            offsets: Offsets::default(),
        };
        let links = world.servers().iter().filter_map(Server::link);
        world.shared = links.map(|link| link.split(rights::USER)).collect();
        world
    }

    /// Returns the cause and the start time of the data loss after a failover replaced the primary
    /// `old`. `began` is the start of the fault that triggered the failover. If the replication lag
    /// is known, the loss starts at the last replicated write.
    pub(crate) async fn failover(
        &self,
        old: &Server,
        began: Timestamp,
    ) -> (&'static str, Timestamp) {
        let replicas = match &self.servers {
            Servers::Plain(_) | Servers::Other(_) => 0,
            Servers::Guarded(guarded) => guarded.servers.len() - 1,
            Servers::Cluster(_) => 1,
        };
        let primaries = self.primaries().await;
        let replicated = self.offsets.replicated_until(old, began, &primaries).await;
        let why = match replicated {
            _ if replicas > 0 && self.acks as usize == replicas => CONFIRMED_FAILOVER,
            Some(_) => FAILOVER,
            None => "failover with an unknown lag",
        };
        (why, replicated.unwrap_or(began))
    }

    /// Samples the replication offsets if the topology has replicas. Never returns.
    pub(crate) async fn record_offsets(&self) {
        if self.has_replicas() {
            self.offsets.record(self.servers()).await;
        }
        std::future::pending::<()>().await;
    }

    pub(crate) fn has_replicas(&self) -> bool {
        matches!(self.topology, Topology::Sentinel | Topology::Cluster)
    }

    pub(crate) fn sentinels(&self) -> &[Sentinel] {
        match &self.servers {
            Servers::Guarded(guarded) => &guarded.sentinels,
            _ => &[],
        }
    }

    /// Returns the backend, or `None` if the store is Redis.
    pub(crate) fn backend(&self) -> Option<&dyn Backend> {
        if let Servers::Other(backend) = &self.servers {
            Some(&**backend)
        } else {
            None
        }
    }

    /// Returns all Redis servers that store locks.
    pub(crate) fn servers(&self) -> &[Server] {
        match &self.servers {
            Servers::Plain(servers) => servers,
            Servers::Guarded(guarded) => &guarded.servers,
            Servers::Cluster(cluster) => &cluster.nodes,
            Servers::Other(_) => &[],
        }
    }

    /// Returns the shared proxies to inject a fault into. A `victim` of 0 selects all of them, and
    /// any other value selects one.
    pub(crate) fn shared(&self, victim: usize) -> &[Proxy] {
        if victim == 0 {
            &self.shared
        } else {
            std::slice::from_ref(&self.shared[victim % self.shared.len()])
        }
    }

    /// Starts a proxy to each server for one client. Returns an empty list on topologies where all
    /// clients share the same proxies.
    pub(crate) async fn links(&self) -> Vec<Proxy> {
        let mut links = Vec::new();
        match &self.servers {
            Servers::Plain(servers) => {
                for server in servers {
                    links.push(Proxy::start(server).await);
                }
            }
            Servers::Other(backend) => {
                for address in backend.addresses() {
                    links.push(Proxy::start_before(address, free_port()).await);
                }
            }
            Servers::Guarded(_) | Servers::Cluster(_) => {}
        }
        links
    }

    /// Returns a store URL that connects through the proxies in `links`, or directly if `links` is
    /// empty.
    pub(crate) fn url(&self, links: &[Proxy]) -> String {
        let plain = || self.servers().iter().map(Server::url).collect::<Vec<_>>();
        let urls = if links.is_empty() {
            plain()
        } else {
            links.iter().map(Proxy::url).collect()
        };
        match &self.servers {
            Servers::Plain(_) if self.topology == Topology::Redlock => {
                let hosts: Vec<_> = urls
                    .iter()
                    .filter_map(|url| url.strip_prefix("redis://"))
                    .collect();
                format!("redlock://{}", hosts.join(","))
            }
            Servers::Plain(_) if self.topology == Topology::Bare => {
                format!("{}?keys=bare", urls[0])
            }
            Servers::Plain(_) => urls[0].clone(),
            Servers::Guarded(guarded) => guarded.url(),
            Servers::Cluster(_) => {
                let hosts: Vec<_> = self.servers().iter().map(Server::announced).collect();
                format!("redis-cluster://{}", hosts.join(","))
            }
            Servers::Other(backend) => {
                let hosts = if links.is_empty() {
                    backend.addresses()
                } else {
                    links.iter().map(Proxy::address).collect()
                };
                backend.url(&hosts.join(","))
            }
        }
    }

    /// Like [`Self::url`], but includes the credentials that the clients log in with.
    pub(crate) fn login_url(&self, links: &[Proxy]) -> String {
        if self.topology.has_consensus()
            || matches!(self.topology, Topology::File | Topology::Mysql)
        {
            self.url(links)
        } else {
            rights::logged_in(&self.url(links))
        }
    }

    /// Returns a string that a proxy can use to recognize lock requests.
    pub(crate) fn request_marker(&self) -> &'static str {
        match self.topology {
            // A request for a prepared statement contains no SQL, but it does contain a token,
            // which is a version 4 UUID.
            Topology::Postgres | Topology::Zookeeper => "-4",
            Topology::Mysql => "COMMIT",
            // The proxy can't read TLS, so any request matches.
            Topology::Kubernetes => "",
            _ => "lock:",
        }
    }

    pub(crate) fn note(&self, what: &str) {
        self.journal.note("-", what);
    }

    /// Returns the servers that report themselves as primaries.
    pub(crate) async fn primaries(&self) -> Vec<&Server> {
        let mut primaries = Vec::new();
        for server in self.servers() {
            if server.is_primary().await {
                primaries.push(server);
            }
        }
        primaries
    }

    /// Returns the lock keys and the hash slots that one cluster node serves. The list is empty if
    /// every server stores all keys, or if the node doesn't report its slots.
    pub(crate) async fn locks_of(&self, server: &Server) -> Vec<String> {
        let mut locks = Vec::new();
        if let Servers::Cluster(_) = &self.servers {
            let Ok(nodes) = server.query::<String>(cmd("CLUSTER").arg("NODES")).await else {
                return locks;
            };
            let own = nodes.lines().filter(|line| line.contains("myself"));
            // Skip the first eight fields of the line to get to the slots.
            let words = own.flat_map(|line| line.split(' ').skip(8));
            locks.extend(
                words
                    .filter(|word| slot_range(word).is_some())
                    .map(str::to_owned),
            );
            for key in ["x", "rw", "p"]
                .iter()
                .flat_map(|kind| (0..KEYS).map(move |key| format!("{kind}:{key}")))
            {
                // A node that doesn't own the slot replies with a redirection error.
                if server
                    .query::<bool>(cmd("EXISTS").arg(format!("lock:{{{key}}}")))
                    .await
                    .is_ok()
                {
                    locks.push(key);
                }
            }
        }
        locks
    }

    /// Starts a manual failover of a primary.
    pub(crate) async fn fail_over(&self, primary: &Server, victim: usize) {
        match &self.servers {
            Servers::Plain(_) | Servers::Other(_) => {}
            Servers::Guarded(guarded) => {
                let failover = cmd("SENTINEL").arg("FAILOVER").arg(SERVICE).clone();
                // Ignore errors, because a sentinel rejects this command during another failover,
                // or if there is no healthy replica.
                let _ = guarded.sentinels[victim % guarded.sentinels.len()]
                    .query::<()>(&failover)
                    .await;
            }
            Servers::Cluster(cluster) => {
                let mut failover = cmd("CLUSTER");
                failover.arg("FAILOVER");
                if victim.is_multiple_of(2) {
                    // With `FORCE`, the replica doesn't wait for the primary's last writes.
                    failover.arg("FORCE");
                }
                let id = primary
                    .query::<String>(cmd("CLUSTER").arg("MYID"))
                    .await
                    .unwrap_or_default();
                for node in &cluster.nodes {
                    let nodes = node
                        .query::<String>(cmd("CLUSTER").arg("NODES"))
                        .await
                        .unwrap_or_default();
                    let is_replica = nodes
                        .lines()
                        .any(|line| line.contains(&format!("myself,slave {id} ")));
                    if is_replica && node.query::<()>(&failover).await.is_ok() {
                        return;
                    }
                }
            }
        }
    }

    /// Waits until `primary` has been replaced by a new primary that all clients can discover.
    /// Until then, clients keep using the old primary if it is reachable.
    pub(crate) async fn wait_for_successor(&self, primary: &Server) {
        let is_replaced = async || {
            let mut names = Vec::new();
            for sentinel in self.sentinels() {
                names.extend(sentinel.named().await);
            }
            let has_all =
                self.topology != Topology::Cluster || self.primaries().await.len() == PRIMARIES;
            has_all
                && names.len() == self.sentinels().len()
                && !names.contains(&primary.announced())
        };
        within(CONVERGENCE_TIMEOUT, "a successor", is_replaced).await;
    }

    /// Cuts a primary off from its replicas and from the sentinels or other cluster nodes. Clients
    /// can still reach it. If `is_cut_off` is false, this removes the partition instead.
    pub(crate) fn isolate(&self, primary: &Server, is_cut_off: bool) {
        match &self.servers {
            Servers::Plain(_) | Servers::Other(_) => {}
            Servers::Guarded(_) => {
                let change = if is_cut_off {
                    Proxy::blackhole
                } else {
                    Proxy::pass
                };
                primary.link().into_iter().for_each(change);
            }
            Servers::Cluster(cluster) => {
                let change = if is_cut_off {
                    Cluster::cut_off
                } else {
                    Cluster::join_again
                };
                if let Some(node) = cluster
                    .nodes
                    .iter()
                    .position(|node| node.address() == primary.address())
                {
                    change(cluster, node);
                }
            }
        }
    }

    /// Waits until a primary is replaced, and all clients have disconnected from it.
    pub(crate) async fn wait_until_drained(&self, primary: &Server) {
        self.wait_for_successor(primary).await;
        let is_empty = async || {
            let clients = primary
                .query::<String>(cmd("CLIENT").arg("LIST").arg("TYPE").arg("normal"))
                .await;
            clients.is_ok_and(|clients| !clients.contains(&format!("user={} ", rights::USER)))
        };
        // Limit the wait, because clients must discover the failover within a fixed time.
        let begin = std::time::Instant::now();
        while begin.elapsed() < scaled(FAILOVER_DISCOVERY) && !is_empty().await {
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Moves a hash slot to another primary: either the slot of one of the locks, or the slot of
    /// the next order to be paid.
    pub(crate) async fn move_slot(&self, victim: usize, lasts: Duration) {
        let (Servers::Cluster(cluster), primaries) = (&self.servers, self.primaries().await) else {
            return;
        };
        let lock = match victim % 4 {
            3 => format!("order:{}", current_order() + 1),
            _ => format!("{}:{}", ["x", "rw", "p"][victim % 3], victim / 3),
        };
        let slot = cluster.slot(&lock).await;
        for (at, from) in primaries.iter().enumerate() {
            // A node that doesn't own the slot replies with a redirection error.
            if from
                .query::<bool>(cmd("EXISTS").arg(format!("lock:{{{lock}}}")))
                .await
                .is_err()
            {
                continue;
            }
            let to = primaries[(at + 1) % primaries.len()];
            cluster.begin_move(slot, from, to).await;
            // During the migration, new keys go to the target node.
            sleep(lasts / 2).await;
            cluster.move_keys(slot, from, to).await;
            sleep(lasts / 2).await;
            return cluster.end_move(slot, from, to).await;
        }
    }

    /// Waits until the topology has the expected number of primaries, and all nodes agree on them.
    pub(crate) async fn wait_until_converged(&self) {
        match &self.servers {
            Servers::Plain(_) | Servers::Other(_) => {}
            Servers::Guarded(guarded) => {
                let settled = || async {
                    let primaries = self.primaries().await;
                    let [primary] = primaries[..] else {
                        return false;
                    };
                    for sentinel in &guarded.sentinels {
                        if sentinel.named().await != Some(primary.announced())
                            || !sentinel.is_calm().await
                        {
                            return false;
                        }
                    }
                    let info = primary.info("replication").await.unwrap_or_default();
                    info.matches("state=online").count() == guarded.servers.len() - 1
                };
                within(
                    CONVERGENCE_TIMEOUT,
                    "one primary that all sentinels name",
                    settled,
                )
                .await;
            }
            Servers::Cluster(cluster) => {
                let settled = || async {
                    for node in &cluster.nodes {
                        let info = node
                            .query::<String>(cmd("CLUSTER").arg("INFO"))
                            .await
                            .unwrap_or_default();
                        let links = node.info("replication").await.unwrap_or_default();
                        if !info.contains("cluster_state:ok\r")
                            || links.contains("master_link_status:down")
                        {
                            return false;
                        }
                    }
                    self.primaries().await.len() == PRIMARIES
                };
                within(CONVERGENCE_TIMEOUT, "a cluster that is whole", settled).await;
            }
        }
    }

    /// Waits for all temporary entries to disappear from the store. Returns any that remain after
    /// `timeout`.
    pub(crate) async fn leftovers(&self, timeout: Duration) -> Vec<String> {
        let left = async || {
            let mut left = Vec::new();
            for server in self.servers() {
                left.extend(server.keys().await);
            }
            if let Some(backend) = self.backend() {
                left.extend(backend.entries().await);
            }
            // Ignore entries that are supposed to outlive their locks: the latest fencing tokens,
            // saved results, and the tokens of callers that have stopped waiting.
            left.retain(|name| {
                ![":fence", ":result", ":left"]
                    .iter()
                    .any(|kept| name.ends_with(kept))
            });
            left
        };
        let begin = std::time::Instant::now();
        loop {
            let left = left().await;
            if left.is_empty() || begin.elapsed() > timeout {
                return left;
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Waits until a server responds to commands again.
    pub(crate) async fn wait_until_ready(&self, server: &Server) {
        within(CONVERGENCE_TIMEOUT, "a server to answer", || async {
            server.info("server").await.is_some()
        })
        .await;
    }
}
