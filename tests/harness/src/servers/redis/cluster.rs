//! A real Redis Cluster: primaries with equal shares of the hash slots, and their replicas.

use redis::{Cmd, FromRedisValue, cmd};

use crate::caps::{CappedServer, count_server};
use crate::injection::proxy::Proxy;
use crate::servers::redis::server::{Options, Server, free_port};
use crate::waiting::eventually::eventually;

const SLOTS: usize = 16_384;

/// A running cluster. The first nodes are the initial primaries, and each remaining node is a
/// replica of one of them.
pub struct Cluster {
    pub nodes: Vec<Server>,
    primaries: usize,
    /// The proxies in front of each node's cluster bus. Empty without [`Options::linked`].
    buses: Vec<Bus>,
}

struct Bus {
    /// One proxy for each node that connects to this node's cluster bus, in the same order as
    /// `Cluster::nodes`.
    links: Vec<Proxy>,
    /// The proxy that owns the listening socket, which all proxies in `links` share.
    _proxy: Proxy,
}

impl Cluster {
    pub async fn start(primaries: usize, replicas: usize) -> Self {
        Self::start_with(primaries, replicas, Server::options()).await
    }

    pub async fn start_with(primaries: usize, replicas: usize, options: Options) -> Self {
        count_server(CappedServer::Heavy);

        let (mut nodes, mut buses) = (Vec::new(), Vec::new());
        for _ in 0..primaries + replicas {
            let (node, bus) = node(options.clone()).await;
            nodes.push(node);
            buses.extend(bus);
        }
        let buses = split_by_sender(buses, &nodes).await;
        let cluster = Self {
            nodes,
            primaries,
            buses,
        };
        for (at, node) in cluster.nodes.iter().enumerate() {
            node.say(cmd("CLUSTER").arg("SET-CONFIG-EPOCH").arg(at + 1))
                .await;
            if at < primaries {
                node.say(cmd("CLUSTER").arg("ADDSLOTS").arg(slots_of(at, primaries)))
                    .await;
            }
            cluster.meet(node).await;
        }
        cluster.wait_until_converged().await;
        for at in 0..replicas {
            cluster.make_replica(primaries + at, at).await;
        }
        cluster
    }

    /// Adds a node without slots.
    pub async fn add(&mut self) -> &Server {
        self.nodes.push(node(Server::options()).await.0);
        let added = self.nodes.last().unwrap();
        added
            .say(
                cmd("CLUSTER")
                    .arg("SET-CONFIG-EPOCH")
                    .arg(100 + self.nodes.len()),
            )
            .await;
        self.meet(added).await;
        self.wait_until_converged().await;
        self.nodes.last().unwrap()
    }

    /// Adds a node to the cluster with `CLUSTER MEET`.
    pub async fn meet(&self, node: &Server) {
        let first = &self.nodes[0];
        let bus = match first.link() {
            Some(_) => first.port_setting("cluster-announce-bus-port").await,
            None => first.bus_port().await,
        };
        node.say(
            cmd("CLUSTER")
                .arg("MEET")
                .arg("127.0.0.1")
                .arg(first.port)
                .arg(bus),
        )
        .await;
    }

    /// Waits until every node knows about all other nodes and sees all slots as assigned.
    async fn wait_until_converged(&self) {
        let count = format!("cluster_known_nodes:{}\r", self.nodes.len());
        for node in &self.nodes {
            let knows = || async {
                let info: String = node.ask(cmd("CLUSTER").arg("INFO")).await;
                info.contains("cluster_state:ok\r") && info.contains(&count)
            };
            eventually("a node to know the cluster", knows).await;
        }
    }

    /// Makes one node the replica of another, and waits until it has caught up.
    async fn make_replica(&self, replica: usize, primary: usize) {
        let (replica, id) = (&self.nodes[replica], self.nodes[primary].id().await);
        // Retry, because the replica rejects the command until it has learned about the primary
        // through gossip.
        let accepts = || async {
            replica
                .query::<()>(cmd("CLUSTER").arg("REPLICATE").arg(&id))
                .await
                .is_ok()
        };
        eventually("a node to know the one to follow", accepts).await;
        let make_replica = || async {
            replica
                .info("replication")
                .await
                .unwrap()
                .contains("master_link_status:up\r")
        };
        eventually("the replica to follow", make_replica).await;
        // Replication only starts with the replica's first acknowledgement, which can come up to a
        // second after the initial sync. To wait for that, send a write that creates no key, and
        // wait until the replica has applied it.
        self.nodes[primary].say(&cmd("FLUSHALL")).await;
        replica.catch_up_with(&self.nodes[primary]).await;
        for node in &self.nodes {
            let (own, link) = (replica.id().await, format!("slave {id}"));
            let knows = || async {
                let all: String = node.ask(cmd("CLUSTER").arg("NODES")).await;
                all.lines()
                    .any(|line| line.starts_with(&own) && line.contains(&link))
            };
            eventually("a node to know of the replica", knows).await;
        }
    }

    /// Cuts a node off from all other nodes, both on the cluster bus and for replication. Clients
    /// can still reach the node if they use a proxy that was created with [`Proxy::split`].
    /// Requires [`Options::linked`].
    pub fn cut_off(&self, node: usize) {
        self.links_of(node).for_each(Proxy::blackhole);
    }

    /// Heals the partition created by [`Self::cut_off`].
    pub fn join_again(&self, node: usize) {
        self.links_of(node).for_each(Proxy::pass);
    }

    fn links_of(&self, node: usize) -> impl Iterator<Item = &Proxy> {
        let from_it = self.buses.iter().map(move |bus| &bus.links[node]);
        self.buses[node]
            .links
            .iter()
            .chain(from_it)
            .chain(self.nodes[node].link())
    }

    /// Returns a URL that lists all nodes.
    pub fn url(&self) -> String {
        let hosts: Vec<_> = self.nodes.iter().map(Server::address).collect();
        format!("redis-cluster://{}", hosts.join(","))
    }

    /// Returns the hash slot of a lock.
    pub async fn slot(&self, key: &str) -> u16 {
        self.nodes[0]
            .ask(cmd("CLUSTER").arg("KEYSLOT").arg(format!("lock:{{{key}}}")))
            .await
    }

    /// Returns the index of the primary that initially owns a lock's slot.
    pub async fn home(&self, key: &str) -> usize {
        usize::from(self.slot(key).await) * self.primaries / SLOTS
    }

    /// Returns `count` lock keys that are initially stored on the primary with the index `home`.
    pub async fn keys_at(&self, home: usize, count: usize) -> Vec<String> {
        let mut keys = Vec::new();
        for n in 0.. {
            let key = format!("k{n}");
            if self.home(&key).await == home {
                keys.push(key);
            }
            if keys.len() == count {
                break;
            }
        }
        keys
    }

    /// Returns the first key that [`Self::keys_at`] would return for the primary with index `home`.
    pub async fn key_at(&self, home: usize) -> String {
        self.keys_at(home, 1).await.remove(0)
    }

    /// Starts a slot migration. From now on, `from` redirects requests for missing keys with `ASK`.
    pub async fn begin_move(&self, slot: u16, from: &Server, to: &Server) {
        let set = |state: &str, id: &str| {
            cmd("CLUSTER")
                .arg("SETSLOT")
                .arg(slot)
                .arg(state)
                .arg(id)
                .clone()
        };
        to.say(&set("IMPORTING", &from.id().await)).await;
        from.say(&set("MIGRATING", &to.id().await)).await;
    }

    /// Migrates the slot's existing keys.
    pub async fn move_keys(&self, slot: u16, from: &Server, to: &Server) {
        let keys: Vec<String> = from
            .ask(cmd("CLUSTER").arg("GETKEYSINSLOT").arg(slot).arg(1000))
            .await;
        if !keys.is_empty() {
            let mut migrate = cmd("MIGRATE");
            migrate
                .arg("127.0.0.1")
                .arg(to.port)
                .arg("")
                .arg(0)
                .arg(5000)
                .arg("KEYS")
                .arg(keys);
            from.say(&migrate).await;
        }
    }

    pub async fn end_move(&self, slot: u16, from: &Server, to: &Server) {
        self.move_keys(slot, from, to).await;
        let id = to.id().await;
        // Tell the new owner first, so that the slot always has an owner.
        for node in [to, from] {
            node.say(cmd("CLUSTER").arg("SETSLOT").arg(slot).arg("NODE").arg(&id))
                .await;
        }
        self.wait_for_same_epoch().await;
    }

    /// Waits until all nodes report the same epoch, which means that they know about the latest
    /// slot migration.
    ///
    /// Without this wait, moving the slot back could fail. The receiving node could pick the same
    /// epoch as the slot's current owner. The current owner would then resolve the collision by
    /// raising its own epoch, and would win the slot back.
    async fn wait_for_same_epoch(&self) {
        let agreed = || async {
            let mut epochs = Vec::new();
            for node in &self.nodes {
                let info: String = node
                    .query(cmd("CLUSTER").arg("INFO"))
                    .await
                    .unwrap_or_default();
                let epoch = info
                    .lines()
                    .find_map(|line| line.strip_prefix("cluster_current_epoch:"));
                epochs.extend(epoch.map(str::to_owned));
            }
            epochs.windows(2).all(|pair| pair[0] == pair[1])
        };
        eventually("the nodes to agree on an epoch", agreed).await;
    }

    /// Migrates a slot with all its keys.
    pub async fn move_slot(&self, slot: u16, from: &Server, to: &Server) {
        self.begin_move(slot, from, to).await;
        self.end_move(slot, from, to).await;
    }

    /// Reassigns all of a primary's initial slots to another primary. Their keys are lost.
    pub async fn hand_over_slots(&self, from: usize, to: usize) {
        let slots = |what: &str| {
            let slots = slots_of(from, self.primaries);
            cmd("CLUSTER").arg(what).arg(slots).clone()
        };
        // Delete the slots on the old owner first, because its gossip would otherwise restore them
        // on the other nodes.
        for node in std::iter::once(&self.nodes[from]).chain(&self.nodes) {
            // Ignore errors, because the loop visits the old owner twice, and it has no slots left
            // the second time.
            let _ = node.query::<()>(&slots("DELSLOTS")).await;
        }
        self.nodes[to].say(&slots("ADDSLOTS")).await;
    }

    /// Lowers the cluster's node timeout to 2 s. Nodes start with a timeout of 15 s, because they
    /// may be unresponsive for a long time when they share two cores with a dozen tests.
    pub async fn be_impatient(&self) {
        for node in &self.nodes {
            node.config("cluster-node-timeout", "2000").await;
        }
    }

    /// Waits until the failed primary's replica has taken over, and returns that replica.
    pub async fn successor(&self, failed: usize) -> &Server {
        let replica = &self.nodes[self.primaries + failed];
        eventually("the replica to take over", || replica.is_primary()).await;
        replica
    }

    /// Waits until a primary's replica has caught up.
    pub async fn replicated(&self, primary: usize) {
        self.nodes[self.primaries + primary]
            .catch_up_with(&self.nodes[primary])
            .await;
    }

    pub async fn dbsize(&self) -> u64 {
        let mut size = 0;
        for node in &self.nodes[..self.primaries] {
            size += node.dbsize().await;
        }
        size
    }
}

/// Returns the slots that are initially assigned to a primary.
fn slots_of(primary: usize, primaries: usize) -> Vec<usize> {
    (primary * SLOTS / primaries..(primary + 1) * SLOTS / primaries).collect()
}

/// Starts a node. With [`Options::linked`], also starts a proxy in front of its cluster bus.
async fn node(options: Options) -> (Server, Option<Proxy>) {
    let mut options = options
        .directive("cluster-enabled", "yes")
        .directive("repl-diskless-sync-delay", "0");
    if !options.is_redis_6() {
        options = options.directive("cluster-port", &free_port().to_string());
    }
    if !options.linked {
        return (options.start().await, None);
    }

    let announced = free_port();
    let options = options.directive("cluster-announce-bus-port", &announced.to_string());
    let node = options.start().await;
    let bus = format!("127.0.0.1:{}", node.bus_port().await);
    (node, Some(Proxy::start_before(bus, announced).await))
}

/// Splits the proxy of each cluster bus into one proxy per sending node. The sender is recognized
/// by its ID in the message header.
async fn split_by_sender(buses: Vec<Proxy>, nodes: &[Server]) -> Vec<Bus> {
    let mut ids = Vec::new();
    for node in nodes {
        ids.push(node.id().await);
    }
    let bus = |proxy: Proxy| Bus {
        links: ids.iter().map(|id| proxy.split(id)).collect(),
        _proxy: proxy,
    };
    buses.into_iter().map(bus).collect()
}

impl Server {
    async fn id(&self) -> String {
        self.ask(cmd("CLUSTER").arg("MYID")).await
    }

    /// Returns the port of the cluster bus. In Redis 6, this port isn't configurable.
    async fn bus_port(&self) -> u16 {
        if self.is_redis_6() {
            return self.port + 10_000;
        }
        self.port_setting("cluster-port").await
    }

    async fn port_setting(&self, name: &str) -> u16 {
        let (_, port): (String, u16) = self.ask(cmd("CONFIG").arg("GET").arg(name)).await;
        port
    }

    async fn ask<T: FromRedisValue + Send + 'static>(&self, command: &Cmd) -> T {
        self.query(command).await.unwrap()
    }

    async fn say(&self, command: &Cmd) {
        self.ask::<()>(command).await;
    }
}
