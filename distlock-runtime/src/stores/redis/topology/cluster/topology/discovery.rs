//! Asks nodes what they know of the cluster.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select_ok;
use redis::Value;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::{Cluster, Server, gather};
use crate::clock::Time;
use crate::store::StoreError;
use crate::stores::Result;
use crate::stores::net::url::Host;
use crate::stores::redis::protocol::command::Command;
use crate::stores::redis::topology::cluster::view::{View, of_one_cluster};

/// How often some of the nodes are asked what they know of the cluster.
const PERIOD: Duration = Duration::from_secs(1);

/// The shortest time between two questions that follow on failures.
const MIN_INTERVAL: Duration = Duration::from_millis(200);

/// How many nodes are asked if nothing has failed.
const SAMPLE: usize = 5;

/// How long to wait for another caller that asks.
const MAX_WAIT: Duration = Duration::from_millis(500);

impl Cluster {
    /// Finds the nodes of the cluster.
    pub(crate) async fn discover(&self) -> Result<()> {
        self.refresh(usize::MAX, MIN_INTERVAL, self.connect_timeout())
            .await
    }

    /// Returns the node that has a slot. If none is known, or if that may be out of date, it asks
    /// the nodes first, within `timeout`.
    ///
    /// # Errors
    ///
    /// If it fails, nothing was sent to the node.
    pub(crate) async fn owner(&self, slot: u16, timeout: Duration) -> Result<Arc<Server>> {
        if let Some(owner) = self.trusted_owner(slot) {
            return Ok(owner);
        }
        Box::pin(self.refresh_all(MIN_INTERVAL, timeout)).await?;
        self.known_owner(slot).ok_or_else(|| {
            StoreError::transient(format!("of {self:?}, no node is known to have slot {slot}"))
        })
    }

    /// The first node with slots that answers.
    pub(crate) async fn answering(&self) -> Result<Arc<Server>> {
        let owners = self.owners();
        if owners.is_empty() {
            return Err(StoreError::transient(format!(
                "of {self:?}, no node is known to have slots"
            )));
        }
        let query =
            |node: Arc<Server>| Box::pin(async move { node.topology(PERIOD).await.map(|_| node) });
        select_ok(owners.into_iter().map(query))
            .await
            .map(|(node, _)| node)
    }

    /// Returns when a node has no slots any more, or doesn't answer.
    pub(crate) async fn lost(&self, node: &Arc<Server>) {
        loop {
            tokio::time::sleep(PERIOD).await;
            let has_slots = self.owners().iter().any(|owner| Arc::ptr_eq(owner, node));
            if !has_slots || node.topology(PERIOD).await.is_err() {
                return;
            }
        }
    }

    /// Asks the nodes again and again.
    pub(crate) async fn watch(&self) {
        loop {
            let is_urgent = timeout(PERIOD, self.wakeup.notified()).await.is_ok();
            if is_urgent {
                tokio::time::sleep(MIN_INTERVAL.saturating_sub(self.updated().age())).await;
            } else if self.updated().age() < PERIOD * 3 / 4 {
                continue;
            }
            let max_nodes = if is_urgent { usize::MAX } else { SAMPLE };
            if self
                .refresh(max_nodes, MIN_INTERVAL, self.connect_timeout())
                .await
                .is_err()
            {
                // Callers that need a node get the error themselves. The pause keeps us from asking
                // without end while many commands fail.
                tokio::time::sleep(MIN_INTERVAL).await;
            }
        }
    }

    /// Asks all nodes, unless somebody did so less than `age` ago.
    pub(crate) async fn refresh_all(&self, age: Duration, within: Duration) -> Result<()> {
        let late =
            |_| StoreError::transient(format!("{self:?} could not be found out about in time"));
        timeout(within, self.refresh(usize::MAX, age, within))
            .await
            .map_err(late)?
    }

    /// Asks up to `most` nodes, unless somebody did so less than `age` ago. Each answer may take
    /// `within`.
    async fn refresh(&self, max_nodes: usize, age: Duration, within: Duration) -> Result<()> {
        let called = Time::now();
        let is_done = || self.updated().saturating_add(age) >= called;
        if is_done() {
            return Ok(());
        }
        // The caller that asks may be on a runtime that is blocked, so the others don't wait for it
        // for ever. When they have waited long enough, one of them asks, too.
        let turn = timeout(MAX_WAIT, self.refreshing.lock()).await;
        let _takeover = if turn.is_err() && !is_done() {
            Some(self.takeover.lock().await)
        } else {
            None
        };
        if is_done() {
            return Ok(());
        }
        let begin = Time::now();
        let has_claims = |views: &[View]| views.iter().any(|view| !view.claims.is_empty());
        let (views, _) = query(self.sample(max_nodes), within).await;
        let ids = self.state.read().ids.clone();
        let mut views = of_one_cluster(views, &ids);
        let mut is_new = false;
        if !has_claims(&views) {
            // None of the known nodes has an answer. The nodes that the URL names are the cluster,
            // whatever it was before.
            let seeds = self
                .seeds
                .iter()
                .map(|seed| (seed.clone(), self.node_at(seed)))
                .collect();
            let (all, failures) = query(seeds, within).await;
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

    /// Returns up to `most` nodes, in random order.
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

    fn explain(&self, views: &[View], failures: &[StoreError]) -> StoreError {
        let mut reasons: Vec<_> = failures.iter().map(StoreError::to_string).collect();
        if !views.is_empty() {
            reasons.push("nobody has any slots yet".to_owned());
        }
        if reasons.is_empty() {
            reasons.push("none of them answered in time".to_owned());
        }
        reasons.dedup();
        let text = format!("{self:?} can't be found out about: {}", reasons.join("; "));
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

async fn query(nodes: Vec<(Host, Arc<Server>)>, within: Duration) -> (Vec<View>, Vec<StoreError>) {
    let mut queries = JoinSet::new();
    for (address, node) in nodes {
        queries.spawn(async move {
            let (nodes, slots) = node.topology(within).await?;
            Ok(View::read(&nodes, &slots, &address))
        });
    }
    gather(&mut queries).await
}

impl Server {
    /// What a node knows of its cluster: the answers to `CLUSTER NODES` and `CLUSTER SLOTS`.
    async fn topology(&self, timeout: Duration) -> Result<(String, Value)> {
        let connection = self.connection(timeout).await?;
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
