//! Routes requests to the nodes of a Redis Cluster. A lock and its helper keys share a hash tag, so
//! they are in the same slot.
//!
//! - `topology` caches which node owns each slot, and refreshes that map.
//! - `view` parses and merges what the nodes report.
//! - `redirects` handles `MOVED`, `ASK`, `TRYAGAIN` and `CLUSTERDOWN` for one request.
//!
//! The `redis` crate has its own cluster client, but while that client refreshes its map of slots,
//! it holds back the commands to all nodes, including renewals.

mod redirects;
mod topology;
mod view;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};

use self::redirects::{Redirect, Redirects};
pub(crate) use self::topology::Cluster;
use self::topology::gather;
use super::part::Part;
use super::server::{Server, Servers};
use crate::FencingToken;
use crate::base::erased::{boxed, join_all, sort_by_key};
use crate::base::sync::Mutex;
use crate::base::task::TaskSet;
use crate::builtin::Result;
use crate::builtin::redis::operations::acquire::AcquireKind;
use crate::builtin::redis::transport::connection::{Connection, timeout_of};
use crate::builtin::redis::transport::pool::Pool;
use crate::builtin::wait::heartbeats::{Refusals, SendHeartbeats};
use crate::builtin::wait::waiters::AcquireReply;
use crate::builtin::wait::wakeups::Wakeups;
use crate::store::{Answer, Boxed, Cause, Finding, Lock, Released, Renewed, StoreError};

impl Cluster {
    /// Groups the locks by node, and runs the `all` callback once for each node. The calls run
    /// concurrently, so that a failing node doesn't delay the replies from other nodes.
    ///
    /// A lock that is redirected, or whose node is unknown, is sent individually with `one`, which
    /// follows redirects.
    async fn fan_out<T: Send>(
        &self,
        locks: &[Lock<'_>],
        answer: Answer<'_, T>,
        all: for<'a> fn(&'a Server, &'a [Lock<'a>], Answer<'a, T>) -> Boxed<'a, ()>,
        one: for<'a> fn(&'a Cluster, &'a Lock<'a>) -> Boxed<'a, Result<T>>,
    ) {
        // With a long ttl, the slot map goes stale between renewals. Refresh it first, because
        // locks can't be grouped by node with a stale map, and each would need its own request.
        if locks.len() > 1
            && let Err(error) = self.refresh_if_stale(timeout_of(locks)).await
        {
            for index in 0..locks.len() {
                answer(index, Err(error.clone()));
            }
            return;
        }

        let parts = self.by_node(locks).into_iter().map(async |(node, part)| {
            let alone = match node {
                Some(node) => {
                    let redirected = Mutex::new(Vec::new());
                    let on_reply = |index, outcome: Result<T>| {
                        if outcome.as_ref().is_err_and(StoreError::is_transient) {
                            // The node may have failed over.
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

    /// Pings all nodes that own slots, and returns the reply from `owner`. Several connections
    /// often die at the same time, so the other nodes are pinged too. Finding the dead connections
    /// one by one would take so long that leases would expire.
    async fn ping_with_other_owners(&self, owner: &Arc<Server>, lock: &Lock<'_>) -> Result<()> {
        let mut others = self.owners();
        others.retain(|node| !Arc::ptr_eq(node, owner));
        let other_pings = join_all(others.iter().map(|node| node.ping(lock)));

        match select(boxed(owner.ping(lock)), other_pings).await {
            Either::Left((answer, other_pings)) => {
                // If the owner didn't reply, let the other pings finish. A silent connection is
                // replaced only when its ping times out.
                if answer.as_ref().is_err_and(StoreError::is_unanswered) {
                    other_pings.await;
                }
                answer
            }
            Either::Right((_, ping)) => ping.await,
        }
    }

    /// Groups locks by the owners of their slots. `None` stands for an unknown or stale owner.
    fn by_node<'a>(&self, locks: &[Lock<'a>]) -> Vec<(Option<Arc<Server>>, Part<'a>)> {
        let mut nodes = HashMap::new();
        for (index, lock) in locks.iter().enumerate() {
            let owner = self.trusted_owner(self.slot(lock.key));
            let (_, part) = nodes
                .entry(owner.as_ref().map(Arc::as_ptr))
                .or_insert((owner, Part::default()));
            part.push(index, *lock);
        }
        nodes.into_values().collect()
    }
}

impl SendHeartbeats for Cluster {
    /// Returns an ID for the node that owns `key`, or 0 if the owner is unknown. The ID is the
    /// memory address of the node's `Server`.
    fn node(&self, key: &str) -> u64 {
        self.known_owner(self.slot(key))
            .map_or(0, |node| Arc::as_ptr(&node).addr() as u64)
    }

    /// Sends heartbeats without following redirects. If a lock's slot has moved, its waiter is
    /// woken and sends its own request, which does follow the redirect.
    async fn send(&self, locks: &[Lock<'_>], extra: Duration) -> Result<Refusals> {
        Redirects::begin(self, locks, self.connect_timeout())
            .await?
            .node()
            .send(locks, extra)
            .await
    }
}

impl Servers for Cluster {
    /// Discovers the nodes and connects to those that own slots. One working node is enough,
    /// because a failed node may not own any of our locks, and may soon be replaced by a replica.
    async fn connect(&self) -> Result<()> {
        self.discover().await?;

        let mut tries = TaskSet::new();
        for node in self.owners() {
            // Check permissions with a key that this node owns. Any other key would show up as a
            // `MOVED` error in the server's statistics.
            let is_own = |key: &String| {
                self.known_owner(self.slot(key))
                    .is_some_and(|owner| Arc::ptr_eq(&owner, &node))
            };
            let key = (0..u16::MAX)
                .map(|number| number.to_string())
                .find(is_own)
                .unwrap_or_default();
            tries.spawn(async move { node.connect_and_check(&key).await });
        }

        let (connected, mut failures) = gather(&mut tries).await;
        // Let slow nodes finish connecting in the background.
        tries.detach_all();

        // A permission error is fatal even if other nodes work, so sort those errors last for `pop`
        // to find. A node that is down grants no locks, but a node where we are missing a
        // permission would grant locks that we can't renew or release.
        sort_by_key(&mut failures, |error| error.is(Cause::IncompleteRights));
        match failures.pop() {
            Some(error) if connected.is_empty() || error.is(Cause::IncompleteRights) => Err(error),
            _ => Ok(()),
        }
    }

    async fn acquire(
        &self,
        locks: &[Lock<'_>],
        kind: AcquireKind<'_>,
        sent_on: &mut Option<Arc<Connection>>,
    ) -> Result<AcquireReply> {
        let mut redirects = Redirects::begin(self, locks, self.connect_timeout()).await?;
        loop {
            let in_time: Vec<_> = locks.iter().map(|lock| redirects.in_time(lock)).collect();
            let reply = redirects.node().acquire(&in_time, kind, sent_on).await;

            if let Some(Redirect::TryAgain) = reply.as_ref().err().and_then(Redirect::of)
                && let Some(lock) = in_time.iter().find(|lock| lock.idempotent)
                && let Ok(Some(result)) = self
                    .on_owner(lock, |node, lock| boxed(node.result(lock)))
                    .await
            {
                // The script can't run while a migration has split its keys between two nodes.
                // Reading the result still works, because it needs only one key.
                return Ok(AcquireReply::Done(result));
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
            |node, locks, answer| boxed(node.renew(locks, answer)),
            |cluster, lock| boxed(cluster.on_owner(lock, |node, lock| boxed(node.renew_one(lock)))),
        )
        .await;
    }

    async fn ping_owner(&self, lock: &Lock<'_>) -> Result<()> {
        // A ping on behalf of a lock holder is meant to detect dead connections. Use the slot map
        // even if it is stale, because a refresh would hang on those same connections.
        if lock.is_of_holder
            && let Some(owner) = self.known_owner(self.slot(lock.key))
        {
            let answer = boxed(self.ping_with_other_owners(&owner, lock)).await;
            if answer.is_err() {
                // The node may have failed over.
                self.refresh_soon();
            }
            if answer.as_ref().err().and_then(Redirect::of).is_none() {
                return answer;
            }
        }

        self.on_owner(lock, |node, lock| boxed(node.ping(lock)))
            .await
    }

    async fn release(&self, locks: &[Lock<'_>], answer: Answer<'_, Released>) {
        match locks {
            [lock] => answer(0, self.release_one(lock).await),
            _ => {
                self.fan_out(
                    locks,
                    answer,
                    |node, locks, answer| boxed(node.release(locks, answer)),
                    |cluster, lock| boxed(cluster.release_one(lock)),
                )
                .await;
            }
        }
    }

    async fn release_one(&self, lock: &Lock<'_>) -> Result<Released> {
        let mut redirects = Redirects::within(self, lock).await?;
        loop {
            let answer = redirects.node().release_one(&redirects.in_time(lock)).await;

            // `TRYAGAIN` means that the lock and its queue are on different nodes, so release the
            // lock without touching its queue. A release that also saves a result skips this
            // fallback, and retries until all the keys are on one node.
            if lock.save.is_none()
                && let Some(Redirect::TryAgain) = answer.as_ref().err().and_then(Redirect::of)
            {
                // Start again at the slot's owner. The reply may have come from the migration's
                // target, which would report a lock that hasn't moved yet as lost.
                let lock = redirects.in_time(lock);
                let alone = self.on_owner(&lock, |node, lock| boxed(node.release_alone(lock)));
                return boxed(alone).await;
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
        Server::findings_of_all(&self.owners(), timeout).await
    }

    async fn raise(&self, locks: &[Lock<'_>], token: FencingToken) -> Result<()> {
        let mut redirects = Redirects::begin(self, locks, self.connect_timeout()).await?;
        loop {
            let in_time: Vec<_> = locks.iter().map(|lock| redirects.in_time(lock)).collect();
            match redirects.node().raise(&in_time, token).await {
                Err(error) if redirects.follow(&error).await => {}
                answer => return redirects.end(answer),
            }
        }
    }

    /// Subscribes on a single node, because the cluster forwards messages to all nodes.
    ///
    /// Switches to another node if the current node loses its slots or stops replying. This needs a
    /// separate check, because the subscription's connection reveals neither problem.
    async fn subscribe(&self, wakeups: &Wakeups) -> StoreError {
        loop {
            let node = match self.answering().await {
                Ok(node) => node,
                Err(error) => return error,
            };

            let lost = boxed(self.lost(&node));
            if let Either::Left((error, _)) = select(boxed(node.subscribe(wakeups)), lost).await {
                return error;
            }
        }
    }

    async fn run_in_background(&self) {
        self.watch().await;
    }
}
