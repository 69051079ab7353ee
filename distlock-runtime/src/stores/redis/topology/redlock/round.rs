//! Asks all servers at once, and returns their answers as they come.

use std::sync::Arc;

use futures_util::future::poll_immediate;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::runtime::Handle;

use super::node::Node;
use crate::store::Boxed;

/// A question to all servers.
///
/// The caller polls the requests itself, because a task for each of them would cost more than the
/// rest of an acquire. When the round is dropped, a task waits for the missing answers, so that
/// each of them is noted.
pub(super) struct Round<A, T: Send + 'static> {
    ask: A,
    /// Each answer comes with the place of its server. The futures are in boxes, because they are
    /// large and are moved around.
    pending: FuturesUnordered<Boxed<'static, (usize, T)>>,
    /// The servers that would keep the caller waiting. They are asked if the others can't decide.
    pub(super) deferred: Vec<Arc<Node>>,
}

impl<A, F, T: Send + 'static> Round<A, T>
where
    A: Fn(Arc<Node>, bool) -> F,
    F: Future<Output = T> + Send + 'static,
{
    /// Asks those of the `wanted` servers that can answer at once, or all of them if these are too
    /// few for a majority.
    pub(super) fn begin(
        nodes: &[Arc<Node>],
        wanted: impl Fn(&Node) -> bool,
        ask: A,
    ) -> Round<A, T> {
        let mut round = Round {
            ask,
            pending: FuturesUnordered::new(),
            deferred: Vec::new(),
        };
        for node in nodes.iter().filter(|node| wanted(node)).cloned() {
            if node.is_ready() {
                round.ask_node(node, true);
            } else {
                round.deferred.push(node);
            }
        }
        if round.pending.len() <= nodes.len() / 2 {
            round.ask_deferred();
        }
        round
    }

    /// Asks all `wanted` servers.
    pub(super) fn with_all(
        nodes: &[Arc<Node>],
        wanted: impl Fn(&Node) -> bool,
        ask: A,
    ) -> Round<A, T> {
        let mut round = Round {
            ask,
            pending: FuturesUnordered::new(),
            deferred: nodes.iter().filter(|node| wanted(node)).cloned().collect(),
        };
        round.ask_deferred();
        round
    }

    /// Asks the servers that were deferred.
    fn ask_deferred(&mut self) {
        for node in std::mem::take(&mut self.deferred) {
            self.ask_node(node, false);
        }
    }

    fn ask_node(&mut self, node: Arc<Node>, ready: bool) {
        let index = node.index;
        self.pending.push(Box::pin(
            (self.ask)(node, ready).map(move |answer| (index, answer)),
        ));
    }

    /// The next answer, with the place of its server. Once the others have answered, this asks the
    /// servers that were deferred. Nothing when all have answered.
    ///
    /// # Cancel safety
    ///
    /// No answer is lost if the future is dropped.
    pub(super) async fn next(&mut self) -> Option<(usize, T)> {
        if !self.is_waiting() {
            self.ask_deferred();
        }
        self.pending.next().await
    }

    /// Whether a server that was asked still has to answer.
    pub(super) fn is_waiting(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Takes in the answers that are there by now, and doesn't wait for others. They are noted, and
    /// not returned.
    pub(super) fn drain_ready(&mut self) {
        while let Some(Some(_)) = self.pending.next().now_or_never() {}
    }

    /// Sends the requests, and doesn't wait for the answers.
    pub(super) async fn send(&mut self) {
        // If an answer is there already, it was noted.
        poll_immediate(self.pending.next()).await;
    }
}

impl<A, T: Send + 'static> Drop for Round<A, T> {
    fn drop(&mut self) {
        if self.pending.is_empty() {
            return;
        }
        let mut pending = std::mem::take(&mut self.pending);
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(async move { while pending.next().await.is_some() {} });
        }
    }
}
