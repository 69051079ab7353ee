//! What the algorithm needs of a server.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use super::Entry;
use super::fencing::{Base, StoredBase};
use crate::clock::Time;
use crate::store::{Finding, Lock, MAX_RESULT_BYTES, SavedResult, Unsupported};
use crate::stores::Result;

/// A part of a list, and the cursor of the next part.
pub(crate) type Page<T> = (Vec<T>, Option<String>);

/// A client of a coordination service. Each method gives up after the timeout of its lock, and a
/// read sees every write that was confirmed before this client's last one. No grant rests on a read
/// alone.
pub(crate) trait Service: Send + Sync + 'static {
    /// Whether a key can have several nodes.
    const HAS_QUEUE: bool;

    /// How many concurrent requests keep the service busy.
    const MAX_IN_FLIGHT: usize;

    const MAX_RESULT_BYTES: usize = MAX_RESULT_BYTES;

    /// Whether revisions may be of any size, so that fencing tokens may need a
    /// [counter](Base::last).
    const HAS_COUNTER: bool = false;

    fn check(&self, lock: &Lock<'_>) -> Result<(), Unsupported>;

    fn connect(&self) -> impl Future<Output = Result<()>> + Send;

    fn ping(&self, lock: &Lock<'_>) -> impl Future<Output = Result<()>> + Send;

    /// Reads the nodes of a key. For an idempotent lock, it also reads the result, and no earlier
    /// than the nodes.
    fn read(&self, lock: &Lock<'_>) -> impl Future<Output = Result<View>> + Send;

    /// Creates a node if the key has none and, for an idempotent lock, no result.
    fn create_first(
        &self,
        lock: &Lock<'_>,
        entry: &Entry,
    ) -> impl Future<Output = Result<First>> + Send;

    /// Creates a node behind all others, and reads. Also returns whether it has created one: a race
    /// may prevent that.
    fn append(
        &self,
        lock: &Lock<'_>,
        entry: &Entry,
        seen: &View,
    ) -> impl Future<Output = Result<(bool, View)>> + Send;

    /// Writes a node unless it has changed or is gone. It saves the lock's result in the same step.
    fn update(
        &self,
        lock: &Lock<'_>,
        node: &Node,
        entry: &Entry,
    ) -> impl Future<Output = Result<Option<Node>>> + Send;

    /// Writes the node of another process unless it has changed or is gone.
    fn overwrite(
        &self,
        lock: &Lock<'_>,
        node: &Node,
        entry: &Entry,
    ) -> impl Future<Output = Result<bool>> + Send {
        async { Ok(self.update(lock, node, entry).await?.is_some()) }
    }

    /// Deletes a node unless it has changed or is gone. It saves the lock's result in the same
    /// step.
    fn remove(&self, lock: &Lock<'_>, node: &Node) -> impl Future<Output = Result<bool>> + Send;

    fn base(&self, timeout: Duration) -> impl Future<Output = Result<Option<StoredBase>>> + Send;

    /// Replaces the base of the fencing tokens. If it isn't `old` any more, this does nothing, and
    /// returns `false`.
    fn set_base(
        &self,
        old: Option<&StoredBase>,
        new: Base,
        timeout: Duration,
    ) -> impl Future<Output = Result<bool>> + Send;

    /// Deletes a result, and says whether there was one.
    fn forget(&self, lock: &Lock<'_>) -> impl Future<Output = Result<bool>> + Send;

    /// Tells whether the key has a result, and until when.
    fn saved(&self, lock: &Lock<'_>) -> impl Future<Output = Result<Option<SavedResult>>> + Send;

    /// Lists some keys that may have nodes, each once, and returns the cursor of the next ones. The
    /// first cursor is empty. Keys without the prefix may be among them.
    fn keys(
        &self,
        prefix: &str,
        cursor: &str,
        timeout: Duration,
    ) -> impl Future<Output = Result<Page<Listed>>> + Send;

    /// Lists some keys that have a result, and returns the cursor of the next ones. All listed keys
    /// with the prefix are among them.
    fn results(
        &self,
        prefix: &str,
        cursor: &str,
        timeout: Duration,
    ) -> impl Future<Output = Result<Page<String>>> + Send;

    fn diagnose(&self, timeout: Duration) -> impl Future<Output = Vec<Finding>> + Send;

    /// Notifies `wakeup` when the watch begins, when a node of the key is deleted, and when a
    /// result is saved. Returns when it breaks.
    fn watch(&self, lock: &Lock<'_>, wakeup: &Arc<Notify>) -> impl Future<Output = ()> + Send;

    /// Whether no request that began after `since` can still be carried out, given that a later
    /// read has had its answer.
    fn is_settled(&self, since: Time) -> bool;

    /// Whether one of our nodes belongs to a session that has ended.
    fn is_orphaned(&self, _node: &Node) -> bool {
        false
    }

    /// Returns what a new node of this key adds to the `used` part of a session's budget.
    ///
    /// # Errors
    ///
    /// If there is no room for it.
    fn charge(&self, _key: &str, _used: usize) -> Result<usize> {
        Ok(0)
    }

    /// Runs for as long as a lock manager does.
    fn maintain(&self) -> impl Future<Output = ()> + Send;
}

pub(crate) fn bare_lock<'a>(key: &'a str, token: &'a str, timeout: Duration) -> Lock<'a> {
    Lock {
        timeout,
        ..Lock::new(key, token, Duration::ZERO)
    }
}

pub(crate) enum First {
    Created(Node),
    Found(View),
}

pub(crate) struct Listed {
    pub(crate) key: String,
    /// Set if the list has brought it along.
    pub(crate) view: Option<View>,
}

/// A key at one moment.
#[derive(Default)]
pub(crate) struct View {
    /// In the order of their creation.
    pub(crate) nodes: Vec<Node>,
    pub(crate) result: Option<String>,
    /// Set if the key has an object beside its nodes: a parent znode, or a Lease.
    pub(crate) container: Option<Container>,
}

/// What the next holder needs to know of a Lease.
#[derive(Default)]
pub(crate) struct Container {
    pub(crate) version: String,
    /// How often the holder has changed.
    pub(crate) transitions: u64,
}

#[derive(Clone, Debug)]
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) entry: Entry,
    /// Tells nodes apart that have had the same name.
    pub(crate) created: i64,
    /// The number of the last write. It rises over all keys. `None` if the store's own is no such
    /// number.
    pub(crate) revision: Option<i64>,
    /// What a conditional write compares. It changes with each write.
    pub(crate) version: String,
    pub(crate) session: i64,
    /// For how long the node has been unchanged at least, if the server tells.
    pub(crate) age: Duration,
    /// Whether distlock has created the key's container, and may delete it.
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

    /// Whether writing `entry` into this node is a plain renewal.
    pub(crate) fn is_renewed_by(&self, lock: &Lock<'_>, entry: &Entry) -> bool {
        lock.save.is_none() && !self.entry.waits() && !entry.waits()
    }

    pub(super) fn is_same(&self, other: &Node) -> bool {
        (&self.name, self.created, &self.entry.token)
            == (&other.name, other.created, &other.entry.token)
    }
}
