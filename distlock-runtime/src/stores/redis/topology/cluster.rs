//! The nodes of a Redis Cluster. Each lock is on the node that has its slot.
//!
//! The `redis` crate also has connections to clusters, but one task drives them for all nodes.
//! While that task connects to one node again, commands to all others wait, also renewals.

mod redirects;
mod topology;
mod view;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, join_all, select};
use tokio::task::JoinSet;

use self::redirects::{Redirect, Redirects};
pub(crate) use self::topology::Cluster;
use self::topology::gather;
use super::part::{Part, slot};
use super::server::{Server, Servers};
use crate::FencingToken;
use crate::store::{Answer, Boxed, Finding, Lock, Released, Renewed, StoreError};
use crate::stores::Result;
use crate::stores::redis::operations::acquire::AcquireKind;
use crate::stores::redis::transport::connection::{Connection, time_to_connect};
use crate::stores::redis::transport::pool::Pool;
use crate::stores::wait::heartbeats::{Refusals, SendHeartbeats};
use crate::stores::wait::waiters::Reply;
use crate::stores::wait::wakeups::Wakeups;
use crate::sync::Mutex;

impl Cluster {
    /// Sends each node the request for its locks. If a node names another one for a lock, the lock
    /// is asked for alone. So a failing node delays no answers about the locks of others.
    async fn fan_out<T: Send>(
        &self,
        locks: &[Lock<'_>],
        answer: Answer<'_, T>,
        all: for<'a> fn(&'a Server, &'a [Lock<'a>], Answer<'a, T>) -> Boxed<'a, ()>,
        one: for<'a> fn(&'a Cluster, &'a Lock<'a>) -> Boxed<'a, Result<T>>,
    ) {
        let parts = self.by_node(locks).into_iter().map(async |(node, part)| {
            let alone = match node {
                Some(node) => {
                    let redirected = Mutex::new(Vec::new());
                    let on_reply = |index, outcome: Result<T>| {
                        if outcome.as_ref().is_err_and(StoreError::is_transient) {
                            self.refresh_soon();
                        }
                        if outcome.as_ref().err().and_then(Redirect::of).is_some() {
                            redirected.lock().push(index);
                        } else {
                            answer(part.outer_index(index), outcome);
                        }
                    };
                    all(&node, &part.locks, &on_reply).await;
                    redirected.into_inner()
                }
                None => (0..part.locks.len()).collect(),
            };
            let alone = alone
                .iter()
                .filter_map(|index| Some((*index, part.locks.get(*index)?)));
            join_all(alone.map(async |(index, lock)| {
                answer(part.outer_index(index), one(self, lock).await);
            }))
            .await;
        });
        join_all(parts).await;
    }

    /// Divides locks by their nodes. Some nodes may be unknown.
    fn by_node<'a>(&self, locks: &[Lock<'a>]) -> Vec<(Option<Arc<Server>>, Part<'a>)> {
        let mut nodes = BTreeMap::new();
        for (index, lock) in locks.iter().enumerate() {
            let owner = self.trusted_owner(slot(lock.key));
            let (_, part) = nodes
                .entry(owner.as_ref().map(Arc::as_ptr))
                .or_insert((owner, Part::default()));
            part.push(index, *lock);
        }
        nodes.into_values().collect()
    }
}

impl SendHeartbeats for Cluster {
    fn node(&self, key: &str) -> u64 {
        self.known_owner(slot(key))
            .map_or(0, |node| Arc::as_ptr(&node).addr() as u64)
    }

    /// A waiter whose slot has moved asks by itself, and follows the redirect.
    async fn send(&self, locks: &[Lock<'_>], extra: Duration) -> Result<Refusals> {
        Redirects::begin(self, locks, self.connect_timeout())
            .await?
            .node()
            .send(locks, extra)
            .await
    }
}

impl Servers for Cluster {
    /// Finds the nodes, and connects to those that have slots. If a node is down or frozen, this
    /// doesn't fail or wait for it: locks may be on other nodes, and the node may soon have a
    /// successor.
    async fn connect(&self) -> Result<()> {
        self.discover().await?;
        let mut tries = JoinSet::new();
        for node in self.owners() {
            // A key of another node would count as a `MOVED` error in the server's statistics.
            let is_own = |key: &String| {
                self.known_owner(slot(key))
                    .is_some_and(|owner| Arc::ptr_eq(&owner, &node))
            };
            let key = (0..u16::MAX)
                .map(|number| number.to_string())
                .find(is_own)
                .unwrap_or_default();
            tries.spawn(async move { node.connect_and_check(&key).await });
        }
        let (connected, mut failures) = gather(&mut tries).await;
        tries.detach_all();
        match failures.pop() {
            Some(error) if connected.is_empty() => Err(error),
            _ => Ok(()),
        }
    }

    async fn acquire(
        &self,
        locks: &[Lock<'_>],
        kind: AcquireKind,
        sent_on: &mut Option<Arc<Connection>>,
    ) -> Result<Reply> {
        let mut redirects =
            Redirects::begin(self, locks, time_to_connect(locks, self.connect_timeout())).await?;
        loop {
            let in_time: Vec<_> = locks.iter().map(|lock| redirects.in_time(lock)).collect();
            let reply = redirects.node().acquire(&in_time, kind, sent_on).await;
            if let Some(Redirect::TryAgain) = reply.as_ref().err().and_then(Redirect::of)
                && let Some(lock) = in_time.iter().find(|lock| lock.idempotent)
                && let Ok(Some(result)) = self
                    .on_owner(lock, |node, lock| Box::pin(node.result(lock)))
                    .await
            {
                // A request that names one key has an answer also while the slot moves.
                return Ok(Reply::Done(result));
            }
            match reply {
                Err(error) if redirects.follow(&error).await => {}
                reply => return redirects.end(reply),
            }
        }
    }

    async fn renew(&self, locks: &[Lock<'_>], answer: Answer<'_, Renewed>) {
        self.fan_out(
            locks,
            answer,
            |node, locks, answer| Box::pin(node.renew(locks, answer)),
            |cluster, lock| {
                Box::pin(cluster.on_owner(lock, |node, lock| Box::pin(node.renew_one(lock))))
            },
        )
        .await;
    }

    async fn release(&self, locks: &[Lock<'_>], answer: Answer<'_, Released>) {
        match locks {
            [lock] => answer(0, self.release_one(lock).await),
            _ => {
                self.fan_out(
                    locks,
                    answer,
                    |node, locks, answer| Box::pin(node.release(locks, answer)),
                    |cluster, lock| Box::pin(cluster.release_one(lock)),
                )
                .await;
            }
        }
    }

    async fn release_one(&self, lock: &Lock<'_>) -> Result<Released> {
        let mut redirects = Redirects::within(self, lock).await?;
        loop {
            let mut answer = redirects.node().release_one(&redirects.in_time(lock)).await;
            // A result has to be saved first, so its release waits until one node has all keys.
            if lock.save.is_none()
                && let Some(Redirect::TryAgain) = answer.as_ref().err().and_then(Redirect::of)
            {
                answer = redirects
                    .node()
                    .release_alone(&redirects.in_time(lock))
                    .await;
            }
            match answer {
                Err(error) if redirects.follow(&error).await => {}
                answer => return redirects.end(answer),
            }
        }
    }

    async fn on_owner<T: Send>(
        &self,
        lock: &Lock<'_>,
        request: impl for<'a> Fn(&'a Server, &'a Lock<'a>) -> Boxed<'a, Result<T>> + Send,
    ) -> Result<T> {
        let mut redirects = Redirects::within(self, lock).await?;
        loop {
            match request(redirects.node(), &redirects.in_time(lock)).await {
                Err(error) if redirects.follow(&error).await => {}
                answer => return redirects.end(answer),
            }
        }
    }

    async fn pools(&self) -> Result<Vec<Arc<Pool>>> {
        self.discover().await?;
        Ok(self.owners().iter().map(|node| node.pool.clone()).collect())
    }

    async fn diagnose(&self, timeout: Duration) -> Vec<Finding> {
        Server::findings_of_all(&self.owners(), false, timeout).await
    }

    async fn raise(&self, locks: &[Lock<'_>], token: FencingToken) -> Result<()> {
        let mut redirects = Redirects::begin(self, locks, self.connect_timeout()).await?;
        loop {
            let in_time: Vec<_> = locks.iter().map(|lock| redirects.in_time(lock)).collect();
            match Servers::raise(redirects.node(), &in_time, token).await {
                Err(error) if redirects.follow(&error).await => {}
                answer => return redirects.end(answer),
            }
        }
    }

    /// Subscribes at one node, because nodes pass messages on to each other. Another node takes its
    /// place when it has no slots any more or stops answering. The connection alone wouldn't show
    /// either of these.
    async fn subscribe(&self, wakeups: &Wakeups) -> StoreError {
        loop {
            let node = match self.answering().await {
                Ok(node) => node,
                Err(error) => return error,
            };
            let lost = pin!(self.lost(&node));
            if let Either::Left((error, _)) = select(pin!(node.subscribe(wakeups)), lost).await {
                return error;
            }
        }
    }

    async fn run_in_background(&self) {
        self.watch().await;
    }
}

#[cfg(test)]
mod tests {
    use super::slot;

    /// Measured with `CLUSTER KEYSLOT` of Redis 7.0.15, on `lock:{..}`.
    #[test]
    fn slots_are_those_of_the_server() {
        assert_eq!((slot("order:42"), slot("a}b{c")), (8691, 3912));
    }
}
