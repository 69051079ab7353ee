//! The trait that the etcd, ZooKeeper and Kubernetes clients implement, and the types it returns.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use super::Entry;
use super::fencing::{Base, StoredBase};
use crate::base::clock::Time;
use crate::builtin::Result;
use crate::builtin::sweeping::Sweeping;
use crate::store::{Finding, Lock, MAX_RESULT_BYTES, Replacement, SavedResult, Unsupported};

/// One page of a list, and the cursor of the next page. The last page has no cursor.
pub(crate) type Page<T> = (Vec<T>, Option<String>);

/// A client of a coordination service.
///
/// Each method gives up after its `timeout` argument, or after its lock's timeout.
///
/// A read can be stale, so a lock is never granted on the basis of a read alone. However, a read
/// does see every write that was confirmed before this client's last write.
pub(crate) trait Service: Send + Sync + 'static {
    /// Whether a key can have several nodes, so that waiters can queue.
    const HAS_QUEUE: bool;

    /// The maximum number of concurrent requests, chosen to be enough to keep the service busy.
    const MAX_IN_FLIGHT: usize;

    /// The size of the longest result that the service can save.
    const MAX_RESULT_BYTES: usize = MAX_RESULT_BYTES;

    /// Whether revisions can be non-numeric, or too large for a fencing token. In those cases,
    /// tokens come from a [counter](Base::last).
    const HAS_COUNTER: bool = false;

    /// Checks that the service supports the lock's mode and ttl. Sends nothing.
    fn check(&self, lock: &Lock<'_>) -> Result<(), Unsupported>;

    fn connect(&self) -> impl Future<Output = Result<()>> + Send;

    /// Closes the session, on services that use sessions. Does nothing if `is_idle` returns
    /// `false`, which means that the store may still have nodes.
    fn disconnect(&self, _is_idle: impl Fn() -> bool + Send) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// Checks that the service accepts writes, without changing anything.
    fn ping(&self, lock: &Lock<'_>) -> impl Future<Output = Result<()>> + Send;

    /// Replaces the connection if it has been silent for `time`.
    ///
    /// The store calls this when a renewal, or a ping on behalf of a renewal, receives no reply.
    /// `time` is that request's timeout.
    fn retire_if_silent_for(&self, time: Duration);

    /// Reads the nodes of a key, and the result if the lock is idempotent.
    ///
    /// The result must not be read before the nodes. A holder could otherwise save its result and
    /// release in between, and the view would show a free key without a result.
    fn read(&self, lock: &Lock<'_>) -> impl Future<Output = Result<View>> + Send;

    /// Creates a node if the key has no nodes and, for an idempotent lock, no result. This is the
    /// fast path for an uncontended lock.
    fn create_first(
        &self,
        lock: &Lock<'_>,
        entry: &Entry,
    ) -> impl Future<Output = Result<First>> + Send;

    /// Creates a node at the end of the queue, and then reads the key. `seen` is the state of the
    /// key when the caller last read it.
    ///
    /// Returns whether the node was created, and the key's new state. The node might not be created
    /// if another caller writes first.
    fn append(
        &self,
        lock: &Lock<'_>,
        entry: &Entry,
        seen: &View,
    ) -> impl Future<Output = Result<(bool, View)>> + Send;

    /// Writes `entry` into our own node by compare-and-swap, and saves `lock.save` in the same
    /// step. Returns the new node, or `None` if the node has changed or is gone.
    fn update(
        &self,
        lock: &Lock<'_>,
        node: &Node,
        entry: &Entry,
    ) -> impl Future<Output = Result<Option<Node>>> + Send;

    /// Like [`update`](Self::update), for a node that may belong to another process. Returns
    /// whether the node was written.
    fn overwrite(
        &self,
        lock: &Lock<'_>,
        node: &Node,
        entry: &Entry,
    ) -> impl Future<Output = Result<bool>> + Send {
        async { Ok(self.update(lock, node, entry).await?.is_some()) }
    }

    /// Deletes a node by compare-and-swap, and saves `lock.save` in the same step. Returns `false`
    /// if the node has changed or is gone.
    fn remove(&self, lock: &Lock<'_>, node: &Node) -> impl Future<Output = Result<bool>> + Send;

    /// Reads the base of the fencing tokens. Returns `None` if none is stored yet.
    fn base(&self, timeout: Duration) -> impl Future<Output = Result<Option<StoredBase>>> + Send;

    /// Replaces the base of the fencing tokens by compare-and-swap. Returns `false` if the stored
    /// base is no longer `old`.
    fn set_base(
        &self,
        old: Option<&StoredBase>,
        new: Base,
        timeout: Duration,
    ) -> impl Future<Output = Result<bool>> + Send;

    /// Deletes the key's result if [`Lock::may_forget`] allows it. Returns `true` if a result was
    /// deleted.
    fn forget(&self, lock: &Lock<'_>) -> impl Future<Output = Result<bool>> + Send;

    /// Replaces or deletes the key's result in one write, provided that the stored result matches
    /// `replacement.old` and the key has no nodes.
    fn replace_result(
        &self,
        lock: &Lock<'_>,
        replacement: Replacement<'_>,
    ) -> impl Future<Output = Result<Replaced>> + Send;

    /// Returns when the key's result expires, or `None` if the key has no result.
    fn saved(&self, lock: &Lock<'_>) -> impl Future<Output = Result<Option<SavedResult>>> + Send;

    /// Lists one page of the keys that might have nodes, without duplicates. Pass an empty `cursor`
    /// for the first page. The page can include keys that don't start with `prefix`.
    fn keys(
        &self,
        prefix: &str,
        cursor: &str,
        timeout: Duration,
    ) -> impl Future<Output = Result<Page<Listed>>> + Send;

    /// Lists one page of the keys that have a result. Together, the pages include every such key
    /// that starts with `prefix` and passes [`is_listed`](crate::store::is_listed). They may also
    /// include other keys.
    fn results(
        &self,
        prefix: &str,
        cursor: &str,
        timeout: Duration,
    ) -> impl Future<Output = Result<Page<String>>> + Send;

    fn diagnose(&self, timeout: Duration) -> impl Future<Output = Vec<Finding>> + Send;

    /// Watches a key until the watch breaks. Notifies `wakeup` when the watch begins, when a node
    /// of the key is deleted, and when a result is saved.
    fn watch(&self, lock: &Lock<'_>, wakeup: &Arc<Notify>) -> impl Future<Output = ()> + Send;

    /// Waits until no request that creates a node with the lock's token is in flight, or until the
    /// lock's timeout elapses. Returns `true` if all such requests sent after `since` were
    /// answered.
    ///
    /// A service needs to implement this only if its reads can overtake such a request.
    fn await_creations(&self, _lock: &Lock<'_>, _since: Time) -> impl Future<Output = bool> + Send {
        async { false }
    }

    /// Returns `true` if no request sent after `since` can still take effect. Call this only after
    /// receiving the reply to a read that was sent after those requests.
    fn is_settled(&self, since: Time) -> bool;

    /// Returns `true` if one of our nodes belongs to a session that has ended.
    fn is_orphaned(&self, _node: &Node) -> bool {
        false
    }

    /// Returns how much of the session's size budget a new node for `key` would use. `used` is the
    /// amount that our other nodes already use. On ZooKeeper, this budget limits the total length
    /// of a session's paths.
    ///
    /// # Errors
    ///
    /// Fails if the node would exceed the budget.
    fn charge(&self, _key: &str, _used: usize) -> Result<usize> {
        Ok(0)
    }

    /// Returns the service's sweep schedule. The store reports its writes there, because they
    /// determine when the next sweep is due.
    fn sweeping(&self) -> &Sweeping;

    /// Does the service's background work, for as long as a lock manager exists.
    fn maintain(&self) -> impl Future<Output = ()> + Send;
}

/// Returns a `Lock` for a request that needs only a key, a token and a timeout.
pub(crate) fn bare_lock<'a>(key: &'a str, token: &'a str, timeout: Duration) -> Lock<'a> {
    Lock {
        timeout,
        ..Lock::new(key, token, Duration::ZERO)
    }
}

/// The outcome of [`Service::create_first`].
pub(crate) enum First {
    /// The key was free. The caller holds the lock through this node.
    Created(Node),
    /// The key might be locked or have a saved result. The caller must inspect this view to find
    /// out.
    Found(View),
}

/// The outcome of [`Service::replace_result`].
pub(crate) enum Replaced {
    Done,
    /// The stored result isn't the expected one. Contains the result that was found instead.
    Found(Option<String>),
    /// The key may have nodes, or has changed during the request. Nothing was written.
    Contended,
}

/// A key in a page of [`Service::keys`].
pub(crate) struct Listed {
    pub(crate) key: String,
    /// The key's nodes and result, if the list request included them, which saves two reads.
    pub(crate) view: Option<(View, Option<SavedResult>)>,
}

/// The state of a key, as returned by one read.
#[derive(Default)]
pub(crate) struct View {
    /// The key's queue, in the order of creation.
    pub(crate) nodes: Vec<Node>,
    /// The saved result. Only reads for an idempotent lock fill it in.
    pub(crate) result: Option<String>,
    /// The object that contains the nodes, if one exists: a parent znode, or a Lease.
    pub(crate) container: Option<Container>,
}

/// The fields that a caller needs to take over a free Lease. ZooKeeper leaves them empty.
#[derive(Default)]
pub(crate) struct Container {
    /// The Lease's `resourceVersion`.
    pub(crate) version: String,
    /// The number of times that the holder has changed.
    pub(crate) transitions: u64,
}

/// One caller's position in the queue of a key.
#[derive(Clone, Debug)]
pub(crate) struct Node {
    /// The etcd key, the path of the znode, or the name of the Lease.
    pub(crate) name: String,
    pub(crate) entry: Entry,
    /// The revision of the node's creation, or a hash of the Lease's UID. It distinguishes nodes
    /// that have had the same name.
    pub(crate) created: i64,
    /// The revision of the last write, which increases across all keys. `None` if the server's
    /// version can't be used as such a number.
    pub(crate) revision: Option<i64>,
    /// The version that a compare-and-swap checks. It changes with every write.
    pub(crate) version: String,
    /// The ZooKeeper session that owns the node. 0 on other services.
    pub(crate) session: i64,
    /// A lower bound on the time since the last write. Only Kubernetes reports one.
    pub(crate) age: Duration,
    /// Whether distlock created the key's parent znode or Lease, and is allowed to delete it.
    pub(crate) owns_container: bool,
    /// Whether the node was the only one in its container.
    pub(crate) is_alone: bool,
}

impl Node {
    pub(crate) fn new(name: String, entry: Entry, created: i64, revision: i64) -> Node {
        Node {
            name,
            entry,
            created,
            revision: Some(revision),
            version: revision.to_string(),
            session: 0,
            age: Duration::ZERO,
            owns_container: false,
            is_alone: false,
        }
    }

    /// Returns `true` if writing `entry` to this node does nothing but extend a held lock: `lock`
    /// has no result to save, and neither the old nor the new entry belongs to a waiter.
    pub(crate) fn is_renewed_by(&self, lock: &Lock<'_>, entry: &Entry) -> bool {
        lock.save.is_none() && !self.entry.waits() && !entry.waits()
    }

    /// Returns `true` if `self` and `other` are versions of the same node and have the same token.
    pub(super) fn is_same(&self, other: &Node) -> bool {
        (&self.name, self.created, &self.entry.token)
            == (&other.name, other.created, &other.entry.token)
    }
}
