//! Sends a request to several servers concurrently, and yields the replies as they arrive.
//!
//! A server that is disconnected or silent can be *deferred*, which means that it receives the
//! request only if the other servers can't decide the outcome. This stops a dead server from
//! slowing down every call.

use std::sync::Arc;

use futures_util::future::poll_immediate;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::runtime::Handle;

use super::node::Node;
use crate::base::erased::boxed;
use crate::store::Boxed;

/// One request to several servers.
///
/// The caller polls the requests itself, because a task for each would cost more than the rest of
/// an acquisition. Dropping the round moves the unfinished requests to a task, so that their
/// replies are still recorded.
pub(super) struct Round<A, T: Send + 'static> {
    /// Creates the request for a server. The second argument is `true` if the server is known to be
    /// connected.
    ask: A,
    /// The requests in flight, each with the index of its server. The futures are boxed, because
    /// they are large and get moved.
    pending: FuturesUnordered<Boxed<'static, (usize, T)>>,
    /// The servers that have not been sent the request yet.
    pub(super) deferred: Vec<Arc<Node>>,
}

impl<A, F, T: Send + 'static> Round<A, T>
where
    A: Fn(Arc<Node>, bool) -> F,
    F: Future<Output = T> + Send + 'static,
{
    /// Starts a round with the `wanted` servers, deferring any that aren't ready. If too few are
    /// ready to form a majority, no server is deferred.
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
                round.ask_node(node, /* is_ready */ true);
            } else {
                round.deferred.push(node);
            }
        }

        if round.pending.len() <= nodes.len() / 2 {
            round.ask_deferred();
        }
        round
    }

    /// Starts a round with all `wanted` servers, ready or not.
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

    /// Starts the requests to the deferred servers.
    fn ask_deferred(&mut self) {
        for node in std::mem::take(&mut self.deferred) {
            self.ask_node(node, /* is_ready */ false);
        }
    }

    fn ask_node(&mut self, node: Arc<Node>, is_ready: bool) {
        let index = node.index;
        let request = (self.ask)(node, is_ready);
        self.pending
            .push(boxed(async move { (index, request.await) }));
    }

    /// Returns the next reply with the index of its server, or `None` if there are no more. Once
    /// all requests in flight have finished, sends the request to the deferred servers.
    ///
    /// # Cancel safety
    ///
    /// No reply is lost if the future is dropped.
    pub(super) async fn next(&mut self) -> Option<(usize, T)> {
        if !self.is_waiting() {
            self.ask_deferred();
        }
        self.pending.next().await
    }

    /// Returns `true` if a request is in flight.
    pub(super) fn is_waiting(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Polls the requests without waiting, so that they record the replies that have arrived.
    /// Discards their results.
    pub(super) fn drain_ready(&mut self) {
        while let Some(Some(_)) = self.pending.next().now_or_never() {}
    }

    /// Polls the requests once to send them, and doesn't wait for the replies.
    pub(super) async fn send(&mut self) {
        // It is safe to discard a result here, because each request records its own reply.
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
            runtime.spawn(boxed(
                async move { while pending.next().await.is_some() {} },
            ));
        }
    }
}
