//! The suite's interface to a store: starting its servers, inspecting its data and injecting
//! faults.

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

/// An optional feature of a store that a test may require.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Capability {
    /// A FIFO queue shared by the waiters of all processes.
    Queue,
    /// Read-write locks and semaphores.
    Shared,
    Fencing,
    /// Saved results of idempotent calls.
    Results,
    /// Locks can be suspended, and resumed by another process.
    Tickets,
    /// The store has servers that a test can disrupt through the [`Servers`] trait. A test that
    /// requires this capability runs on dedicated servers.
    Servers,
    /// A test can inject network faults through proxies, and change data in its own namespace. This
    /// subset of [`Servers`] doesn't affect other tests, so it doesn't need dedicated servers.
    Proxies,
    /// Other processes can connect to the store by URL.
    Url,
    /// The test races a real clock, so it needs a machine that isn't overloaded. Such a test runs
    /// on every store, but only in the long suite.
    Clock,
}

/// How lock managers connect to the servers. A proxy is only needed to inject faults.
#[derive(Clone, Copy)]
pub(crate) enum Route {
    Direct,
    Proxied,
}

impl Route {
    /// Starts the proxies, if any, and returns the addresses that lock managers should connect to.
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

    /// Returns the URL and the optional key prefix for a namespace, or `None` if the store has no
    /// URL.
    fn address(&self, namespace: &str) -> Option<(String, Option<String>)>;

    fn builder(&self, namespace: &str) -> LockManagerBuilder {
        let (url, prefix) = self.address(namespace).unwrap();
        connect_to(&url, prefix.as_deref())
    }

    /// Lists the holders, waiters and results in a namespace, each with its key. Skips fencing
    /// counters and reservations, because they outlive the callers that created them.
    async fn entries(&self, namespace: &str) -> Vec<(String, Entry)>;

    /// Expires the leases of all holders of a key, without notifying anyone.
    async fn expire(&self, namespace: &str, key: &str);

    /// Simulates the passage of [`AGE`] by expiring everything that would expire in that time. A
    /// fixture doesn't need to implement this if its servers delete expired objects automatically.
    async fn age(&self, _namespace: &str) {}

    /// Lists the objects on the servers, using the servers' own APIs. Omits objects that a server
    /// would delete automatically within [`AGE`], and object types whose number is bounded. The
    /// servers must not be shared with other tests.
    async fn inventory(&self, namespace: &str) -> Vec<Object>;

    fn servers(&self) -> Option<&dyn Servers>;

    /// Returns a fixture that reaches the same servers through new proxies, or `None` if the
    /// servers can't be shared that way. Redis servers can't, because they announce the addresses
    /// of their proxies to clients. SQL servers can't, because tests count all sessions on the
    /// server.
    async fn behind_new_proxies(&self) -> Option<Arc<dyn Fixture>> {
        None
    }
}

/// Asserts that no other test is using `servers`, and returns them. Call this before injecting a
/// fault that would affect other tests.
pub(crate) fn unshared<T: ?Sized>(servers: &Arc<T>) -> &T {
    assert_eq!(
        Arc::strong_count(servers),
        1,
        "other tests share the servers; declare `Servers`"
    );
    servers
}

/// How much time [`Fixture::age`] simulates. This is longer than stores retain fencing tokens and
/// job runs.
const AGE: Duration = Duration::from_hours(2);

/// An object on a server, such as a table row or a watch.
#[derive(Debug)]
pub(crate) struct Object {
    pub(crate) kind: &'static str,
    /// The object's name, which includes the lock key if the object belongs to one.
    pub(crate) name: String,
}

impl Object {
    fn named(kind: &'static str, names: impl IntoIterator<Item = String>) -> Vec<Object> {
        let object = |name| Object { kind, name };
        names.into_iter().map(object).collect()
    }

    /// Creates unnamed objects, for cases where the server only reports a count.
    fn counted(kind: &'static str, count: u64) -> Vec<Object> {
        Object::named(kind, (0..count).map(|_| String::new()))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Entry {
    Holder,
    Waiter,
    Result,
    /// A lock that is held on too few servers to form a quorum.
    Minority,
    Unknown,
}

impl Entry {
    fn named(name: &str) -> Entry {
        match name {
            "holds" => Entry::Holder,
            // Count expired waiters too. A leaked waiter expires after a second, so the tests could
            // otherwise miss it.
            "waits" | "waited" => Entry::Waiter,
            "result" => Entry::Result,
            _ => Entry::Unknown,
        }
    }

    /// Parses the JSON data of an etcd, ZooKeeper or Kubernetes entry. Returns `None` for a
    /// reservation, which is stored as a waiter whose `waits` field equals its `ttl`.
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

/// The servers of a store. Each fault affects all of them.
#[async_trait]
pub(crate) trait Servers: Sync {
    /// The proxies between lock managers and servers. The fixture's own requests bypass them.
    fn proxies(&self) -> Vec<&Proxy>;

    /// Returns the number of client connections to the servers.
    async fn connections(&self) -> usize {
        self.proxies()
            .iter()
            .map(|proxy| proxy.open_connections())
            .sum()
    }

    /// Blocks all requests for a key until the returned value is dropped, if the store supports it.
    async fn block(&self, _namespace: &str, _key: &str) -> Box<dyn Send> {
        Box::new(())
    }

    fn freeze(&self);

    fn thaw(&self);

    /// Makes the servers reject writes, like a demoted primary. Servers without read-only replicas
    /// are frozen instead, so they accept connections but never reply.
    async fn demote(&self) {
        self.freeze();
    }

    /// Kills the servers and restarts them with their data intact.
    async fn restart(&self);

    async fn set_last_fencing_token(&self, namespace: &str, key: &str, token: u64);

    /// Returns `(permission, url)` pairs, where each URL grants everything except that permission.
    /// The permission in the first pair is one that distlock doesn't need, so the first URL must
    /// work. Lock keys used with these URLs must start with `k`.
    async fn restrict(&self, namespace: &str) -> Vec<(String, String)>;

    /// Reverts any effect that [`restrict`](Self::restrict) had on other users.
    async fn unrestrict(&self) {}
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Outage {
    /// The servers are paused. They process all pending requests when they resume.
    Freeze,
    /// Connections stay open, and requests never arrive.
    Silence,
    /// Requests reach the servers, but the replies are lost.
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
