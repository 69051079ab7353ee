//! Refreshes the cached topology.
//!
//! A background task refreshes it from [`SAMPLE`] random nodes every [`PERIOD`], and from all nodes
//! soon after a failure. A request runs a refresh itself if the owner of its slot is unknown or
//! stale. Concurrent callers share one refresh. The background task pauses while there are no
//! requests, so the first request after an idle period finds the map stale.
//!
//! # Steps
//!
//! 1. Query the nodes concurrently with `CLUSTER NODES` and `CLUSTER SLOTS`.
//! 2. Discard the views that describe another cluster.
//! 3. If none of the remaining views has slots, query the seeds. If every seed that replies
//!    describes another cluster, adopt that cluster.
//! 4. Merge the views into the topology.
//!
//! The nodes know each other by address, so their views don't reveal when a seed's host name starts
//! pointing to another cluster. If any seed has a host name, we therefore also query the seeds in
//! the background, and whenever a stale map is refreshed.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::{join, select_ok};
use redis::Value;
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::{Cluster, Server, gather};
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::base::task::{self, TaskSet};
use crate::base::turns::Turn;
use crate::builtin::Result;
use crate::builtin::net::names;
use crate::builtin::net::url::Host;
use crate::builtin::redis::protocol::command::Command;
use crate::builtin::redis::topology::cluster::view::{View, of_one_cluster};
use crate::store::StoreError;

/// The interval between background refreshes.
const PERIOD: Duration = Duration::from_secs(1);

/// The background refresh pauses after this many intervals without a request. At the default ttl,
/// renewals are frequent enough to keep the refresh running.
const MAX_IDLE_PERIODS: u32 = 12;

/// How often to query the seed nodes that the URL specifies by host name.
const SEED_PERIOD: Duration = Duration::from_secs(2);

/// The shortest time between two refreshes that failures trigger.
const MIN_INTERVAL: Duration = Duration::from_millis(200);

/// The number of nodes that a periodic refresh queries.
const SAMPLE: usize = 5;

/// How long a caller waits for another caller's refresh before taking over.
const MAX_WAIT: Duration = Duration::from_millis(500);

impl Cluster {
    /// Refreshes from all nodes, unless a refresh has just run.
    pub(crate) async fn discover(&self) -> Result<()> {
        self.record_use();
        boxed(self.refresh(usize::MAX, MIN_INTERVAL, self.connect_timeout())).await
    }

    /// Returns the owner of a slot. If the owner is unknown or the map is stale, first refreshes
    /// the topology within `timeout`.
    ///
    /// # Errors
    ///
    /// Fails if the refresh fails or finds no owner. In either case, no lock command was sent.
    pub(crate) async fn owner(&self, slot: u16, timeout: Duration) -> Result<Arc<Server>> {
        if let Some(owner) = self.trusted_owner(slot) {
            return Ok(owner);
        }

        boxed(self.refresh_all(MIN_INTERVAL, timeout)).await?;
        self.known_owner(slot).ok_or_else(|| {
            StoreError::transient(format!("no known node serves slot {slot} in {self:?}"))
        })
    }

    /// Refreshes within `timeout` if the map is stale.
    pub(crate) async fn refresh_if_stale(&self, timeout: Duration) -> Result<()> {
        self.record_use();
        if self.is_stale() {
            boxed(self.refresh_all(MIN_INTERVAL, timeout)).await?;
        }
        Ok(())
    }

    /// Queries all nodes that own slots, and returns the first node to reply.
    pub(crate) async fn answering(&self) -> Result<Arc<Server>> {
        self.record_use();
        let owners = self.owners();
        if owners.is_empty() {
            return Err(StoreError::transient(format!(
                "no known node serves any slots in {self:?}"
            )));
        }

        let query =
            |node: Arc<Server>| boxed(async move { node.topology(PERIOD).await.map(|_| node) });
        select_ok(owners.into_iter().map(query))
            .await
            .map(|(node, _)| node)
    }

    /// Waits until a node has lost its slots, or doesn't reply.
    pub(crate) async fn lost(&self, node: &Arc<Server>) {
        loop {
            tokio::time::sleep(PERIOD).await;
            // Keep the background refresh running. A waiter may send nothing for a long time, but
            // still relies on the subscription.
            self.record_use();

            let has_slots = self.owners().iter().any(|owner| Arc::ptr_eq(owner, node));
            if !has_slots || node.topology(PERIOD).await.is_err() {
                return;
            }
        }
    }

    /// Refreshes in the background, and never returns.
    pub(crate) async fn watch(&self) {
        join(
            boxed(self.refresh_periodically()),
            boxed(self.follow_seeds()),
        )
        .await;
    }

    /// Polls the seeds. If none of the seeds that reply is still in our cluster, switches to their
    /// cluster, which is the one that a newly started process would connect to.
    async fn follow_seeds(&self) {
        while self.has_named_seeds() {
            tokio::time::sleep(SEED_PERIOD).await;
            if self.is_idle() && self.is_stale() {
                continue;
            }

            let begin = Time::now();
            let (all, _) = query(self.seed_nodes(), self.connect_timeout()).await;

            let _turn = self.take_turn().await;
            self.adopt_if_other(all, begin);
        }
    }

    /// Switches to the cluster described by `all`, the views from the seeds. Does nothing if any of
    /// the views describes our current cluster. Returns `true` if it switched.
    fn adopt_if_other(&self, all: Vec<View>, begin: Time) -> bool {
        let ids = self.state.read().ids.clone();
        if !of_one_cluster(all.clone(), &ids).is_empty() {
            return false;
        }

        let views = of_one_cluster(all, &BTreeSet::new());
        if has_claims(&views) {
            self.merge(&views, /* is_new */ true, begin);
        }
        has_claims(&views)
    }

    /// Queries the seed nodes if the slot map is stale and any seed has a host name. That name may
    /// have moved to another cluster while the background refresh was paused.
    async fn views_of_unwatched_seeds(&self, within: Duration) -> Vec<View> {
        if !self.is_stale() || !self.has_named_seeds() || self.state.read().ids.is_empty() {
            return Vec::new();
        }

        // Use at most half of the timeout, so that silent seeds can't make the request time out.
        let limit = PERIOD.min(within / 2);
        let replies = timeout(limit, boxed(query(self.seed_nodes(), within))).await;
        replies.map_or_default(|(views, _)| views)
    }

    fn has_named_seeds(&self) -> bool {
        self.seeds.iter().any(|seed| names::may_move(&seed.name))
    }

    fn is_idle(&self) -> bool {
        self.idle_periods.load(Ordering::Relaxed) >= MAX_IDLE_PERIODS
    }

    async fn refresh_periodically(&self) {
        loop {
            let is_urgent = timeout(PERIOD, self.wakeup.notified()).await.is_ok();
            if !is_urgent {
                if self.is_idle() {
                    continue;
                }
                self.idle_periods.fetch_add(1, Ordering::Relaxed);
            }

            if is_urgent {
                tokio::time::sleep(MIN_INTERVAL.saturating_sub(self.updated().age())).await;
            } else if self.updated().age() < PERIOD * 3 / 4 {
                // Another caller refreshed the topology recently.
                continue;
            }

            let max_nodes = if is_urgent { usize::MAX } else { SAMPLE };
            if boxed(self.refresh(max_nodes, MIN_INTERVAL, self.connect_timeout()))
                .await
                .is_err()
            {
                // Ignore the error, because callers that need a node will run into it themselves.
                // Back off, because each failing command requests another refresh.
                tokio::time::sleep(MIN_INTERVAL).await;
            }
        }
    }

    /// Refreshes the topology from all nodes, unless the last refresh began at most `age` ago.
    /// `within` is the timeout for the whole refresh.
    pub(crate) async fn refresh_all(&self, age: Duration, within: Duration) -> Result<()> {
        let late =
            |_| StoreError::transient(format!("timed out discovering the nodes in {self:?}"));
        timeout(within, boxed(self.refresh(usize::MAX, age, within)))
            .await
            .map_err(late)?
    }

    /// Refreshes from up to `max_nodes` nodes, unless the last refresh is younger than `age`.
    /// `within` is the timeout for each node.
    async fn refresh(&self, max_nodes: usize, age: Duration, within: Duration) -> Result<()> {
        let called = Time::now();
        let is_done = || self.updated().saturating_add(age) >= called;
        if is_done() {
            return Ok(());
        }

        // Another caller may refresh the topology while we wait for our turn.
        let _turn = self.take_turn().await;
        if is_done() {
            return Ok(());
        }

        let begin = Time::now();
        let ((views, _), of_seeds) = join(
            boxed(query(self.sample(max_nodes), within)),
            boxed(self.views_of_unwatched_seeds(within)),
        )
        .await;
        if !of_seeds.is_empty() && self.adopt_if_other(of_seeds, begin) {
            return Ok(());
        }

        let ids = self.state.read().ids.clone();
        let mut views = of_one_cluster(views, &ids);
        let mut is_new = false;

        if !has_claims(&views) {
            // No known node reported any slots for our cluster. Fall back to the seed nodes from
            // the URL, and follow them even if they now belong to a different cluster.
            let (all, failures) = query(self.seed_nodes(), within).await;
            views = of_one_cluster(all.clone(), &ids);
            is_new = views.is_empty();
            if is_new {
                views = of_one_cluster(all, &BTreeSet::new());
            }
            if !has_claims(&views) {
                return Err(self.explain(&views, &failures));
            }
        }

        self.merge(&views, is_new, begin);
        Ok(())
    }

    async fn take_turn(&self) -> Turn<'_> {
        let turns = if task::is_watchdog() {
            &self.watchdog
        } else {
            &self.callers
        };
        turns.take(MAX_WAIT, &Handle::current()).await
    }

    fn seed_nodes(&self) -> Vec<(Host, Arc<Server>)> {
        let node = |seed: &Host| (seed.clone(), self.node_at(seed));
        self.seeds.iter().map(node).collect()
    }

    /// Returns up to `max_nodes` random nodes.
    fn sample(&self, max_nodes: usize) -> Vec<(Host, Arc<Server>)> {
        let mut nodes: Vec<_> = self
            .state
            .read()
            .nodes
            .iter()
            .map(|(address, node)| (address.clone(), node.server.clone()))
            .collect();

        fastrand::shuffle(&mut nodes);
        nodes.truncate(max_nodes);
        nodes
    }

    /// Returns the error for a refresh that found no slots. The error is permanent only if no node
    /// returned a usable view and all of the `failures` are permanent.
    fn explain(&self, views: &[View], failures: &[StoreError]) -> StoreError {
        let mut reasons: Vec<_> = failures.iter().map(StoreError::to_string).collect();
        if !views.is_empty() {
            reasons.push("no slots have been assigned yet".to_owned());
        }
        if reasons.is_empty() {
            reasons.push("no node responded in time".to_owned());
        }
        reasons.dedup();

        let text = format!(
            "failed to discover the nodes in {self:?}: {}",
            reasons.join("; ")
        );
        if views.is_empty()
            && !failures.is_empty()
            && failures.iter().all(|failure| !failure.is_transient())
        {
            StoreError::permanent(text)
        } else {
            StoreError::transient(text)
        }
    }
}

fn has_claims(views: &[View]) -> bool {
    views.iter().any(|view| !view.claims.is_empty())
}

/// Queries nodes concurrently for their views.
async fn query(nodes: Vec<(Host, Arc<Server>)>, within: Duration) -> (Vec<View>, Vec<StoreError>) {
    let mut queries = TaskSet::new();
    for (address, node) in nodes {
        queries.spawn(async move {
            let (nodes, slots) = node.topology(within).await?;
            Ok(View::read(&nodes, &slots, &address))
        });
    }
    gather(&mut queries).await
}

impl Server {
    /// Returns the node's replies to `CLUSTER NODES` and `CLUSTER SLOTS`.
    async fn topology(&self, timeout: Duration) -> Result<(String, Value)> {
        let connection = self.connection_within(timeout).await?;
        let queries = ["NODES", "SLOTS"].map(|what| Command::new("CLUSTER").arg(what));
        let answers: Result<Vec<_>, _> = connection
            .send_all(&queries, timeout)
            .await
            .and_then(Result::from_iter);

        let mut answers = answers
            .map_err(|error| connection.explain(error))?
            .into_iter();
        let mut next = || answers.next().unwrap_or(Value::Nil);
        Ok((connection.text(&next())?, next()))
    }
}
