//! Nodes, results and watches as etcd's transactions.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Notify, mpsc};
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::batches::{Queued, Scope};
use super::client::{Client, TXN};
use super::layout::Layout;
use super::leases::revoke_overdue;
use super::messages::{KeyValue, Op, Range, Txn, TxnAnswer};
use super::operator;
use super::sender::{Request, Sender};
use crate::LockError;
use crate::clock::Time;
use crate::store::{Finding, Lock, SavedResult, StoreError, Unsupported};
use crate::stores::coordination::link::IoThread;
use crate::stores::coordination::target::Target;
use crate::stores::coordination::{Base, Entry, First, Listed, Node, Reply, Service, View};

const MAINTENANCE: Duration = Duration::from_secs(600);

pub(super) struct Etcd {
    sender: Arc<Sender>,
    requests: mpsc::UnboundedSender<Queued<Request>>,
    _thread: IoThread,
}

impl Etcd {
    pub(super) fn new(target: Target, prefix: String) -> Result<Etcd, LockError> {
        let (thread, layout) = (IoThread::start("distlock-etcd")?, Layout { prefix });
        let sender = Arc::new(Sender::new(Client::new(target, layout.base(), thread.runtime.clone()), layout));
        let (requests, queue) = mpsc::unbounded_channel();
        thread.runtime.spawn(sender.clone().run(queue));
        Ok(Etcd { sender, requests, _thread: thread })
    }

    async fn send(&self, scope: Scope, operations: Vec<Op>, time: Duration) -> Reply<TxnAnswer> {
        let (request, answer) = Request::new(scope, operations, time);
        // If the thread has ended, the answer says so.
        drop(self.requests.send(request));
        match timeout(time, answer).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) => Err(StoreError::unanswered("the store's thread has ended")),
            Err(_) => Err(StoreError::unanswered(format!("{self:?} did not answer within {time:?}"))),
        }
    }

    fn layout(&self) -> &Layout {
        &self.sender.layout
    }

    /// The ranges of a view.
    fn ranges(&self, lock: &Lock<'_>) -> impl Iterator<Item = Range> {
        [self.layout().nodes(lock.key)].into_iter().chain(lock.idempotent.then(|| self.layout().result(lock.key)))
    }

    /// Changes a node that is still at its revision, and saves the lock's result. Returns the new revision.
    async fn change(&self, lock: &Lock<'_>, node: &Node, change: Op) -> Reply<Option<i64>> {
        let save = lock.save.map(|save| put(self.layout().result(lock.key).key, save.result.to_owned(), save.keep));
        let scope = if save.is_some() { Scope::key(lock.key) } else { Scope::node(lock.key, &node.name) };
        let unchanged = Range::of(node.name.clone()).has_revision(node.version);
        let txn = Op::when(vec![unchanged], [change].into_iter().chain(save).collect(), Vec::new());
        let mut answer = self.send(scope, vec![txn], lock.timeout).await?;
        Ok(answer.take_nested().succeeded.then(|| answer.revision()))
    }
}

impl Service for Etcd {
    const HAS_QUEUE: bool = true;
    const MAX_IN_FLIGHT: usize = 256;

    fn check(&self, _: &Lock<'_>) -> Result<(), Unsupported> {
        Ok(())
    }

    async fn connect(&self) -> Reply<()> {
        self.sender.client.connection().await.map(drop)
    }

    /// No key has this revision. etcd still needs its quorum, and checks the right and the space to write, unless the put is nested.
    async fn ping(&self, time: Duration) -> Reply<()> {
        let base = self.layout().base();
        let success = vec![Op::put(base.key.clone(), String::new(), 0)];
        let never = Txn { compare: vec![base.has_revision(-1)], success, failure: Vec::new() };
        self.sender.client.call::<TxnAnswer>(TXN, &never, time).await.map(drop)
    }

    async fn read(&self, lock: &Lock<'_>) -> Reply<View> {
        let reads = self.ranges(lock).map(Range::get).collect();
        self.send(Scope::read(lock.key), reads, lock.timeout).await.map(|answer| view(answer, 0))
    }

    async fn create_first(&self, lock: &Lock<'_>, entry: &Entry) -> Reply<First> {
        let name = self.layout().node(lock.key, 0);
        let (is_free, reads) = self.ranges(lock).map(|range| (range.clone().has_revision(0), range.get())).unzip();
        let txn = Op::when(is_free, vec![put(name.clone(), entry.encode(), entry.ttl)], reads);
        let mut answer = self.send(Scope::new_node(lock.key), vec![txn], lock.timeout).await?;
        Ok(match (answer.take_nested(), answer.revision()) {
            (TxnAnswer { succeeded: true, .. }, revision) => {
                First::Created(Node::new(name, entry.clone(), revision, revision))
            }
            (found, _) => First::Found(view(found, 0)),
        })
    }

    async fn append(&self, lock: &Lock<'_>, entry: &Entry, seen: &View) -> Reply<(bool, View)> {
        let name = self.layout().node(lock.key, fastrand::usize(..64 + 4 * seen.nodes.len()));
        let create = Op::when(
            vec![Range::of(name.clone()).has_revision(0)],
            vec![put(name, entry.encode(), entry.ttl)],
            Vec::new(),
        );
        let operations = [create].into_iter().chain(self.ranges(lock).map(Range::get)).collect();
        let mut answer = self.send(Scope::new_node(lock.key), operations, lock.timeout).await?;
        Ok((answer.take_nested().succeeded, view(answer, 1)))
    }

    async fn update(&self, lock: &Lock<'_>, node: &Node, entry: &Entry) -> Reply<Option<Node>> {
        let revision = self.change(lock, node, put(node.name.clone(), entry.encode(), entry.ttl)).await?;
        Ok(revision.map(|revision| Node::new(node.name.clone(), entry.clone(), node.created, revision)))
    }

    async fn remove(&self, lock: &Lock<'_>, node: &Node) -> Reply<bool> {
        Ok(self.change(lock, node, Range::of(node.name.clone()).delete()).await?.is_some())
    }

    async fn base(&self, time: Duration) -> Reply<Option<Base>> {
        let base = self.layout().base();
        let found = self.send(Scope::read(&base.key), vec![base.get()], time).await?.take_range(0).pop();
        found.map(|found| Base::parse(&found.value, found.mod_revision)).transpose()
    }

    async fn set_base(&self, old: Option<Base>, value: i64, time: Duration) -> Reply<()> {
        let base = self.layout().base();
        let (scope, write) = (Scope::key(&base.key), Op::put(base.key.clone(), value.to_string(), 0));
        let txn = Op::when(vec![base.has_revision(old.map_or(0, |old| old.version))], vec![write], Vec::new());
        self.send(scope, vec![txn], time).await.map(drop)
    }

    async fn forget(&self, lock: &Lock<'_>) -> Reply<bool> {
        let answer =
            self.send(Scope::key(lock.key), vec![self.layout().result(lock.key).delete()], lock.timeout).await?;
        Ok(answer.answers.iter().flat_map(|answer| &answer.delete).any(|deleted| deleted.count > 0))
    }

    async fn saved(&self, lock: &Lock<'_>) -> Reply<Option<SavedResult>> {
        let read = Range { keys_only: true, ..self.layout().result(lock.key) }.get();
        match self.send(Scope::read(lock.key), vec![read], lock.timeout).await?.take_range(0).first() {
            Some(result) => operator::saved(&self.sender.client, result.lease, lock.timeout).await.map(Some),
            None => Ok(None),
        }
    }

    async fn keys(&self, prefix: &str, cursor: &str, time: Duration) -> Reply<(Vec<Listed>, Option<String>)> {
        operator::keys(&self.sender.client, self.layout(), (prefix, cursor), time).await
    }

    async fn diagnose(&self, time: Duration) -> Vec<Finding> {
        operator::diagnose(&self.sender.client, self.layout(), time).await
    }

    /// A watch begins at the present, and its beginning causes a read. So a compaction can't hide an event.
    async fn watch(&self, lock: &Lock<'_>, wakeup: &Arc<Notify>) {
        let result = lock.idempotent.then(|| self.layout().result(lock.key).watch_all());
        let watches: Vec<_> = [self.layout().nodes(lock.key).watch_deletes()].into_iter().chain(result).collect();
        self.sender.client.watch(&watches, wakeup).await;
    }

    fn is_settled(&self, since: Time) -> bool {
        self.sender.has_answered_all(since)
    }

    async fn maintain(&self) {
        loop {
            let Sender { client, layout, .. } = &*self.sender;
            if let Err(error) = revoke_overdue(client, layout, MAINTENANCE / 20).await {
                debug!(target: "distlock", %error, "overdue leases were not revoked");
            }
            sleep(MAINTENANCE).await;
        }
    }
}

impl fmt::Debug for Etcd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.sender.client.target)
    }
}

fn put(key: String, value: String, ttl: Duration) -> Op {
    Op::put(key, value, i64::try_from(ttl.as_millis() + 1).unwrap_or(i64::MAX))
}

/// Makes a view of the ranges from the operation `first` on.
fn view(mut answer: TxnAnswer, first: usize) -> View {
    let mut nodes: Vec<_> = answer.take_range(first).iter().map(node).collect();
    nodes.sort_by_key(|node| node.created);
    let result = answer.take_range(first + 1).pop().map(|result| String::from_utf8_lossy(&result.value).into_owned());
    View { nodes, result, container: None }
}

fn node(found: &KeyValue) -> Node {
    let entry = Entry::decode(&found.value)
        .unwrap_or_else(|| Entry::foreign(&format!("another client (lease {:x})", found.lease)));
    Node::new(String::from_utf8_lossy(&found.key).into_owned(), entry, found.create_revision, found.mod_revision)
}
