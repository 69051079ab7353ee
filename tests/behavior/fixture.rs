//! What the suite needs of a store: its servers, a view of its data, and faults.

mod memory;
mod file;
mod redis;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
#[cfg(feature = "mysql")]
pub(crate) mod mysql;
#[cfg(feature = "etcd")]
pub(crate) mod etcd;
#[cfg(feature = "zookeeper")]
pub(crate) mod zookeeper;
#[cfg(feature = "kubernetes")]
pub(crate) mod kubernetes;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use distlock::LockManagerBuilder;
use futures_util::future::{LocalBoxFuture, join_all};
use harness::proxy::{Proxy, Way};
use harness::server::free_port;

pub(crate) use self::file::Files;
pub(crate) use self::memory::Memory;
pub(crate) use self::redis::Redis;
use crate::context::connect_to;

/// What a store may have, and a test may need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Capability {
    /// A FIFO queue for the waiters of all processes.
    Queue,
    /// Read-write locks and semaphores.
    Shared,
    Fencing,
    /// Saved results of idempotent calls.
    Results,
    /// Locks can be suspended, and resumed by another process.
    Tickets,
    /// See [`Servers`]. A test that needs them gets its own.
    Servers,
    /// The part of [`Servers`] that other tests don't notice: faults of the network, and changes
    /// within the namespace. A test that needs no more may share its servers.
    Proxies,
    /// Other processes can reach it.
    Url,
}

/// How lock managers reach the servers. Only faults need a proxy.
#[derive(Clone, Copy)]
pub(crate) enum Route {
    Direct,
    Proxied,
}

impl Route {
    /// Starts the proxies, if any, and returns the addresses for lock managers.
    async fn to(self, addresses: Vec<String>) -> (Vec<Proxy>, String) {
        if matches!(self, Route::Direct) {
            return (Vec::new(), addresses.join(","));
        }
        let proxies = join_all(
            addresses
                .into_iter()
                .map(|address| Proxy::start_before(address, free_port())),
        )
        .await;
        let addresses: Vec<_> = proxies.iter().map(Proxy::address).collect();
        (proxies, addresses.join(","))
    }
}

/// Starts a store's servers.
pub(crate) type Start = dyn Fn(Route) -> LocalBoxFuture<'static, Arc<dyn Fixture>> + Send + Sync;

/// A running store. Each test has a namespace in it.
#[async_trait]
pub(crate) trait Fixture: Send + Sync + 'static {
    /// Prepares a namespace.
    async fn create(&self, _namespace: &str) {}

    /// The URL of a namespace, and its prefix if it has one.
    fn address(&self, namespace: &str) -> Option<(String, Option<String>)>;

    fn builder(&self, namespace: &str) -> LockManagerBuilder {
        let (url, prefix) = self.address(namespace).unwrap();
        connect_to(&url, prefix.as_deref())
    }

    /// Lists the entries with their keys. Fencing counters and reservations are left out, since
    /// they outlive their callers.
    async fn entries(&self, namespace: &str) -> Vec<(String, Entry)>;

    /// Ends the leases of all holders of a key, and tells nobody.
    async fn expire(&self, namespace: &str, key: &str);

    /// Makes everything expire that would within [`AGE`]. A server that deletes expired objects by
    /// itself needs nothing here.
    async fn age(&self, _namespace: &str) {}

    /// Lists all that the servers hold, by their own tools. Leaves out what a server deletes by
    /// itself within [`AGE`], and what has a fixed bound. No other test may use the servers.
    async fn inventory(&self, namespace: &str) -> Vec<Object>;

    fn servers(&self) -> Option<&dyn Servers>;

    /// Returns the same servers behind new proxies, or `None` if a test with proxies needs servers
    /// of its own. Redis's topologies announce the addresses of their proxies, and on the SQL stores
    /// a test counts the sessions of the whole server.
    async fn behind_new_proxies(&self) -> Option<Arc<dyn Fixture>> {
        None
    }
}

/// Returns `servers` for a fault, and panics if that would hit other tests.
pub(crate) fn unshared<T: ?Sized>(servers: &Arc<T>) -> &T {
    assert_eq!(
        Arc::strong_count(servers),
        1,
        "other tests share the servers; declare `Servers`"
    );
    servers
}

/// The time that [`Fixture::age`] lets pass. It outlasts fencing tokens and the runs of a job.
const AGE: Duration = Duration::from_secs(2 * 3_600);

/// Something that a server holds, such as a row or a watch.
#[derive(Debug)]
pub(crate) struct Object {
    pub(crate) kind: &'static str,
    /// Contains the key, if the object belongs to one.
    pub(crate) name: String,
}

impl Object {
    fn named(kind: &'static str, names: impl IntoIterator<Item = String>) -> Vec<Object> {
        let object = |name| Object { kind, name };
        names.into_iter().map(object).collect()
    }

    /// Returns objects of which the server tells only the number.
    fn counted(kind: &'static str, count: u64) -> Vec<Object> {
        Object::named(kind, (0..count).map(|_| String::new()))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Entry {
    Holder,
    Waiter,
    Result,
    /// A lock on too few servers for a quorum.
    Minority,
    Unknown,
}

impl Entry {
    fn named(name: &str) -> Entry {
        match name {
            "holds" => Entry::Holder,
            // An expired waiter counts too. Otherwise, one that is left behind would show for only
            // a second.
            "waits" | "waited" => Entry::Waiter,
            "result" => Entry::Result,
            _ => Entry::Unknown,
        }
    }

    /// Reads a node of etcd, ZooKeeper or Kubernetes. A reservation is left out: its ttl is its
    /// time to take the lock.
    fn of_node(data: &[u8]) -> Option<Entry> {
        let Ok(node) = serde_json::from_slice::<serde_json::Value>(data) else {
            return Some(Entry::Unknown);
        };
        match &node["waits"] {
            serde_json::Value::Null => Some(Entry::Holder),
            waits => (*waits != node["ttl"]).then_some(Entry::Waiter),
        }
    }
}

/// The servers of a store. A fault hits all of them.
#[async_trait]
pub(crate) trait Servers: Sync {
    /// The proxies between lock managers and servers. The fixture's own requests bypass them.
    fn proxies(&self) -> Vec<&Proxy>;

    /// How many connections of clients the servers have.
    async fn connections(&self) -> usize {
        self.proxies()
            .iter()
            .map(|proxy| proxy.open_connections())
            .sum()
    }

    /// Makes every request for a key wait, if the store can do that, until the result is dropped.
    async fn block(&self, _namespace: &str, _key: &str) -> Box<dyn Send> {
        Box::new(())
    }

    fn freeze(&self);

    fn thaw(&self);

    /// Makes the servers refuse writes, as a former primary does. Servers without replicas of that
    /// kind only accept connections from now on.
    async fn demote(&self) {
        self.freeze();
    }

    /// Kills the servers, and starts them with their data.
    async fn restart(&self);

    async fn set_last_fencing_token(&self, namespace: &str, key: &str, token: u64);

    /// Returns each right that the store may need, with a URL that has all rights but this one. The
    /// first has all rights. Keys begin with `k`.
    async fn restrict(&self, namespace: &str) -> Vec<(String, String)>;

    /// Undoes what [`restrict`](Self::restrict) has done to the other users.
    async fn unrestrict(&self) {}
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Outage {
    /// The servers are paused. They run all requests afterwards.
    Freeze,
    /// Connections stay open, and requests never arrive.
    Silence,
    /// Requests arrive, and answers never do.
    LostAnswers,
    /// Connections are closed, and new ones refused.
    Refusal,
}

impl Outage {
    pub(crate) const ALL: [Outage; 4] = [
        Outage::Freeze,
        Outage::Silence,
        Outage::LostAnswers,
        Outage::Refusal,
    ];
}

impl dyn Servers + '_ {
    pub(crate) async fn begin(&self, outage: Outage) {
        let proxies = self.proxies().into_iter();
        match outage {
            Outage::Freeze => self.freeze(),
            Outage::Silence => proxies.for_each(Proxy::blackhole),
            Outage::LostAnswers => proxies.for_each(|proxy| proxy.hold(Way::Replies)),
            Outage::Refusal => drop(join_all(proxies.map(Proxy::refuse)).await),
        }
    }

    pub(crate) async fn end(&self, outage: Outage) {
        let proxies = self.proxies().into_iter();
        match outage {
            Outage::Freeze => self.thaw(),
            Outage::Silence | Outage::LostAnswers => proxies.for_each(|proxy| {
                proxy.reset();
                proxy.pass();
            }),
            Outage::Refusal => drop(join_all(proxies.map(Proxy::accept)).await),
        }
    }
}
