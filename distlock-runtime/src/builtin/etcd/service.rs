//! Implements [`Service`] with etcd transactions.
//!
//! A node's version is its `mod_revision`, and the queue is ordered by `create_revision`. A missing
//! key has revision 0, so a comparison with 0 tests that a key doesn't exist or that a whole range
//! is empty.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join;
use tokio::sync::Notify;
use tokio::time::sleep;
use tracing::debug;

use super::Etcd;
use super::batches::{RequestKind, Scope};
use super::diagnose::diagnose;
use super::leases::LeaseFit;
use super::messages::{KeyValue, Op, Range, TimeToLive, TxnAnswer};
use super::sender::put;
use crate::base::clock::Time;
use crate::base::erased::{boxed, sort_by_key};
use crate::builtin::Result;
use crate::builtin::coordination::{
    Base, Entry, First, Listed, Node, Page, Replaced, Service, StoredBase, View,
};
use crate::builtin::net::http2::STREAM_WINDOW;
use crate::builtin::sweeping::{Sweeping, WRITES_PER_PAGE};
use crate::store::{
    Cause, Finding, Lock, Replacement, SHORT_RESULT, Save, SavedResult, StoreError, Unsupported,
};

/// The maximum number of etcd keys that one list request returns.
const MAX_PAGE_LEN: i64 = 2_000;

/// The minimum time between maintenance passes. Each pass revokes the etcd leases that should
/// already have expired, and those that have no keys attached.
const MAINTENANCE: Duration = Duration::from_secs(600);

impl Etcd {
    /// Returns the operations that read a view: the nodes and, for an idempotent lock, the result.
    ///
    /// For a long result, these operations read only the name, because the value would delay the
    /// other callers in the shared transaction. [`view`](Self::view) downloads the value
    /// separately.
    fn reads(&self, lock: &Lock<'_>) -> Vec<Op> {
        let mut reads = vec![self.layout.nodes(lock.key).get()];
        if lock.idempotent {
            let result = self.layout.result(lock.key);
            let name = Range {
                keys_only: true,
                ..result.clone()
            };
            reads.push(Op::when(
                vec![self.layout.long_flag(lock.key).has_revision(0)],
                vec![result.get()],
                vec![name.get()],
            ));
        }
        reads
    }

    /// Builds a view from the replies to [`reads`](Self::reads), which begin at the index `first`.
    async fn view(&self, lock: &Lock<'_>, mut answer: TxnAnswer, first: usize) -> Result<View> {
        let mut nodes: Vec<_> = answer.take_range(first).iter().map(node).collect();
        sort_by_key(&mut nodes, |node| node.created);

        let mut found = answer.take_nested(first + 1);
        let result = match found.take_range(0).pop() {
            // The result is flagged as long, so the reply omits its value. Download it separately.
            Some(_) if !found.succeeded => boxed(self.download(lock)).await?,
            short => short,
        };
        let result = result.map(|result| String::from_utf8_lossy_owned(result.value));

        Ok(View {
            nodes,
            result,
            container: None,
        })
    }

    /// Reads a result in its own transaction, within the limit on bytes being downloaded at once.
    ///
    /// The result's length is unknown, so the read is counted as one HTTP/2 stream window. That is
    /// the most that flow control lets the server have in flight for one reply.
    async fn download(&self, lock: &Lock<'_>) -> Result<Option<KeyValue>> {
        let read = self.client.get(self.layout.result(lock.key), lock.timeout);
        Ok(self
            .downloads
            .run(STREAM_WINDOW as usize, lock.timeout, read)
            .await?
            .pop())
    }

    /// Returns the operations that save a result.
    fn saves(&self, key: &str, Save { result, keep, .. }: Save<'_>) -> Vec<Op> {
        let mut saves = vec![put(self.layout.result(key).key, result.to_owned(), keep)];
        if result.len() > SHORT_RESULT {
            saves.push(put(self.layout.long_flag(key).key, String::new(), keep));
        }
        saves
    }

    /// Applies `change` to a node by compare-and-swap, and saves the lock's result in the same
    /// transaction. Returns the new revision, or `None` if the node has changed or is gone.
    async fn change(
        &self,
        kind: RequestKind,
        lock: &Lock<'_>,
        node: &Node,
        change: Op,
    ) -> Result<Option<i64>> {
        let (mut scope, saves) = match lock.save {
            Some(save) => (Scope::key(lock.key), self.saves(lock.key, save)),
            None => (Scope::node(lock.key, &node.name), Vec::new()),
        };
        scope.kind = kind;

        let unchanged = Range::of(node.name.clone()).has_revision(revision(&node.version));
        let txn = Op::when(
            vec![unchanged],
            [change].into_iter().chain(saves).collect(),
            Vec::new(),
        );

        let mut answer = self.send(scope, vec![txn], lock.timeout).await?;
        Ok(answer.take_nested(0).succeeded.then(|| answer.revision()))
    }
}

impl Service for Etcd {
    const HAS_QUEUE: bool = true;
    const MAX_IN_FLIGHT: usize = 256;

    fn check(&self, _: &Lock<'_>) -> Result<(), Unsupported> {
        Ok(())
    }

    async fn connect(&self) -> Result<()> {
        self.client.link.get().await.map(drop)
    }

    async fn disconnect(&self, _: impl Fn() -> bool + Send) {
        join(self.client.revoke_own(), self.sweeping.wait()).await;
    }

    async fn ping(&self, lock: &Lock<'_>) -> Result<()> {
        let ping = self.layout.ping();
        self.client.txn(&ping, lock.timeout).await.map(drop)
    }

    fn retire_if_silent_for(&self, time: Duration) {
        self.client.link.retire_if_silent_for(time);
    }

    async fn read(&self, lock: &Lock<'_>) -> Result<View> {
        let answer = self
            .send(Scope::read(lock.key), self.reads(lock), lock.timeout)
            .await?;
        let view = self.view(lock, answer, 0).await?;

        // There is no result to replay, so the caller might run its function. Check first that the
        // etcd user has permission to save the function's result.
        if view.result.is_none() && self.must_check_rights(lock) {
            boxed(self.check_rights(lock)).await?;
        }
        Ok(view)
    }

    async fn create_first(&self, lock: &Lock<'_>, entry: &Entry) -> Result<First> {
        if self.must_check_rights(lock) {
            // Take the slow path, where `read` checks the permissions before a node is created.
            return self.read(lock).await.map(First::Found);
        }

        let name = self.layout.node(lock.key, 0);
        let mut is_free = vec![self.layout.nodes(lock.key).has_revision(0)];
        if lock.idempotent {
            is_free.push(self.layout.result(lock.key).has_revision(0));
        }
        let txn = Op::when(
            is_free,
            vec![put(name.clone(), entry.encode(), entry.ttl)],
            self.reads(lock),
        );

        let sent = self.send(Scope::new_node(lock.key), vec![txn], lock.timeout);
        let mut answer = match sent.await {
            // A full etcd can't grant leases. Replaying a saved result needs no lease, so look for
            // a result before failing.
            Err(error) if error.is(Cause::Full) && lock.idempotent => {
                let view = boxed(self.read(lock)).await.ok();
                let done = view.filter(|view| view.result.is_some());
                return done.map(First::Found).ok_or(error);
            }
            answer => answer?,
        };

        let found = answer.take_nested(0);
        let revision = answer.revision();
        Ok(if found.succeeded {
            First::Created(Node::new(name, entry.clone(), revision, revision))
        } else {
            First::Found(self.view(lock, found, 0).await?)
        })
    }

    async fn append(&self, lock: &Lock<'_>, entry: &Entry, seen: &View) -> Result<(bool, View)> {
        // Name the node with a random number, from a range large enough to make collisions
        // unlikely.
        let name = self
            .layout
            .node(lock.key, fastrand::usize(..64 + 4 * seen.nodes.len()));

        let create = Op::when(
            vec![Range::of(name.clone()).has_revision(0)],
            vec![put(name, entry.encode(), entry.ttl)],
            Vec::new(),
        );
        let operations = [create].into_iter().chain(self.reads(lock)).collect();

        let mut answer = self
            .send(Scope::new_node(lock.key), operations, lock.timeout)
            .await?;

        let is_created = answer.take_nested(0).succeeded;
        Ok((
            is_created,
            // The node may exist by now. Report a failed download as unanswered, so that the caller
            // releases the node.
            self.view(lock, answer, 1)
                .await
                .map_err(StoreError::after_unanswered)?,
        ))
    }

    async fn update(&self, lock: &Lock<'_>, node: &Node, entry: &Entry) -> Result<Option<Node>> {
        let kind = if node.is_renewed_by(lock, entry) {
            RequestKind::Renewal
        } else {
            RequestKind::Other
        };

        let revision = self
            .change(
                kind,
                lock,
                node,
                put(node.name.clone(), entry.encode(), entry.ttl),
            )
            .await?;
        Ok(revision
            .map(|revision| Node::new(node.name.clone(), entry.clone(), node.created, revision)))
    }

    async fn remove(&self, lock: &Lock<'_>, node: &Node) -> Result<bool> {
        Ok(self
            .change(
                RequestKind::Other,
                lock,
                node,
                Range::of(node.name.clone()).delete(),
            )
            .await?
            .is_some())
    }

    async fn base(&self, time: Duration) -> Result<Option<StoredBase>> {
        let base = self.layout.base();
        let found = self
            .send(Scope::read(&base.key), vec![base.get()], time)
            .await?
            .take_range(0)
            .pop();
        found
            .map(|found| StoredBase::parse(&found.value, None, found.mod_revision.to_string()))
            .transpose()
    }

    async fn set_base(&self, old: Option<&StoredBase>, new: Base, time: Duration) -> Result<bool> {
        let base = self.layout.base();
        let scope = Scope::key(&base.key);

        let write = Op::put(base.key.clone(), new.value.to_string(), 0);
        let unchanged = base.has_revision(old.map_or(0, |old| revision(&old.version)));
        let txn = Op::when(vec![unchanged], vec![write], Vec::new());

        Ok(self
            .send(scope, vec![txn], time)
            .await?
            .take_nested(0)
            .succeeded)
    }

    async fn forget(&self, lock: &Lock<'_>) -> Result<bool> {
        // etcd can't compare part of a value, so check the result here, and delete it only if its
        // revision is unchanged.
        let is_meant = |found: &KeyValue| lock.may_forget(&String::from_utf8_lossy(&found.value));
        let Some(found) = self.download(lock).await?.filter(is_meant) else {
            return Ok(false);
        };

        let result = self.layout.result(lock.key);
        let unchanged = result.clone().has_revision(found.mod_revision);
        let deletes = vec![result.delete(), self.layout.long_flag(lock.key).delete()];
        let txn = Op::when(vec![unchanged], deletes, Vec::new());
        let answer = self.send(Scope::key(lock.key), vec![txn], lock.timeout);
        Ok(answer.await?.take_nested(0).succeeded)
    }

    async fn replace_result(
        &self,
        lock: &Lock<'_>,
        replacement: Replacement<'_>,
    ) -> Result<Replaced> {
        let result = self.layout.result(lock.key);
        let writes = match replacement.new_result() {
            Some(save) => self.saves(lock.key, save),
            None => vec![result.clone().delete()],
        };
        let is_expected = match replacement.old {
            Some(old) => result.has_value(old.to_owned()),
            None => result.has_revision(0),
        };
        let is_free = self.layout.nodes(lock.key).has_revision(0);

        let lock = &Lock {
            idempotent: true,
            ..*lock
        };
        let txn = Op::when(vec![is_free, is_expected], writes, self.reads(lock));

        // Use `LeaseFit::Exact`, because the value may be a mark. Callers compute a mark's age from
        // its lease's remaining time, so a longer lease would make the mark look younger than it
        // is.
        let answer = self
            .send_with(
                Scope::key(lock.key),
                vec![txn],
                LeaseFit::Exact,
                lock.timeout,
            )
            .await?
            .take_nested(0);
        if answer.succeeded {
            return Ok(Replaced::Done);
        }

        let found = self.view(lock, answer, 0).await?.result;
        Ok(if found.as_deref() == replacement.old {
            Replaced::Contended
        } else {
            Replaced::Found(found)
        })
    }

    async fn saved(&self, lock: &Lock<'_>) -> Result<Option<SavedResult>> {
        let exists = Range {
            keys_only: true,
            ..self.layout.result(lock.key)
        }
        .get();
        if self
            .send(Scope::read(lock.key), vec![exists], lock.timeout)
            .await?
            .take_range(0)
            .is_empty()
        {
            return Ok(None);
        }

        // Download the result to find its lease. etcd 3.7 and later return a key's lease only
        // together with its value.
        let Some(KeyValue { lease, .. }) = self.download(lock).await? else {
            return Ok(None);
        };

        let left: TimeToLive = self
            .client
            .call("/etcdserverpb.Lease/LeaseTimeToLive", &lease, lock.timeout)
            .await?;
        let remaining = left.at_most().filter(|_| lease != 0);
        Ok(Some(SavedResult::lasting(remaining)))
    }

    /// Lists the keys that have nodes, starting at the name `from`. Skips distlock's internal keys,
    /// because results may be large.
    async fn keys(&self, prefix: &str, from: &str, time: Duration) -> Result<Page<Listed>> {
        let mut ranges = self.layout.nodes_from(prefix, from).into_iter();
        let Some(range) = ranges.next() else {
            return Ok((Vec::new(), None));
        };

        let found = self.client.get(page(range), time).await?;
        let mut keys: Vec<_> = found
            .iter()
            .filter_map(|node| self.layout.key_of(str::from_utf8(&node.key).ok()?))
            .collect();
        keys.dedup();

        let next = match found.last() {
            Some(last) if i64::try_from(found.len()) == Ok(MAX_PAGE_LEN) => {
                Some(self.layout.after(&String::from_utf8_lossy(&last.key)))
            }
            _ => ranges.next().map(|range| range.key),
        };
        Ok((
            keys.into_iter()
                .map(|key| Listed { key, view: None })
                .collect(),
            next,
        ))
    }

    /// Lists the keys that have a result, starting at the name `from`.
    async fn results(&self, prefix: &str, from: &str, time: Duration) -> Result<Page<String>> {
        let first = self.layout.result(prefix).key;
        let range = Range::between(
            first.as_str().max(from).to_owned(),
            format!("{first}{}", char::MAX),
        );
        let found = self.client.get(page(range), time).await?;

        let names: Vec<_> = found
            .iter()
            .map(|result| String::from_utf8_lossy(&result.key))
            .collect();
        let is_full = i64::try_from(names.len()) == Ok(MAX_PAGE_LEN);
        let next = if is_full {
            names.last().map(|last| format!("{last}\0"))
        } else {
            None
        };

        let folder = self.layout.result("").key;
        Ok((
            names
                .iter()
                .filter_map(|name| name.strip_prefix(&folder))
                .map(str::to_owned)
                .collect(),
            next,
        ))
    }

    async fn diagnose(&self, time: Duration) -> Vec<Finding> {
        diagnose(&self.client, time).await
    }

    /// Watches for deleted nodes and for the result. A compaction can't make the waiter miss a
    /// change, because the watch starts at the current revision and the waiter then rereads the
    /// key.
    async fn watch(&self, lock: &Lock<'_>, wakeup: &Arc<Notify>) {
        const NO_PUT: i32 = 0;
        let mut watches = vec![self.layout.nodes(lock.key).watch(vec![NO_PUT])];
        if lock.idempotent {
            watches.push(self.layout.result(lock.key).watch(Vec::new()));
        }

        self.client.watch(&watches, wakeup).await;
    }

    /// Returns `false` if any transaction has ended without a reply after `since`, because etcd
    /// could still apply that transaction and create a node.
    ///
    /// No other request can still create the caller's node. The caller has already read the key,
    /// and a read waits for all in-flight requests that create a node for that key. A request that
    /// is still queued is dropped along with its caller.
    fn is_settled(&self, since: Time) -> bool {
        *self.client.last_unanswered.lock() < since
    }

    fn sweeping(&self) -> &Sweeping {
        &self.sweeping
    }

    async fn maintain(&self) {
        let mut hour = None;
        loop {
            let pass = join(
                self.client.revoke_overdue(&mut hour, MAINTENANCE / 20),
                self.client.revoke_empty(),
            );
            let (overdue, empty) = self.sweeping.run(boxed(pass)).await;
            if let Err(error) = overdue.and(empty) {
                debug!(target: "distlock", %error, "failed to revoke overdue or empty etcd leases");
            }

            sleep(MAINTENANCE).await;
            self.sweeping.earned(WRITES_PER_PAGE).await;
        }
    }
}

/// Parses a version. An invalid one becomes -1, which matches no key.
fn revision(version: &str) -> i64 {
    version.parse().unwrap_or(-1)
}

/// Limits a range to one page of names, without their values.
fn page(range: Range) -> Range {
    Range {
        limit: MAX_PAGE_LEN,
        keys_only: true,
        ..range
    }
}

fn node(found: &KeyValue) -> Node {
    let entry = Entry::decode(&found.value)
        .unwrap_or_else(|| Entry::foreign(&format!("another client (lease {:x})", found.lease)));
    Node::new(
        String::from_utf8_lossy(&found.key).into_owned(),
        entry,
        found.create_revision,
        found.mod_revision,
    )
}
