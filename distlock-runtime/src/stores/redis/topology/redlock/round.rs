//! Asks all servers at once, and returns their answers as they come.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use futures_util::Stream;
use futures_util::stream::FuturesUnordered;
use tokio::runtime::Handle;

use super::node::Node;

/// A question to all servers.
///
/// The caller polls the requests itself, because a task for each of them would cost more than the rest of an acquire. When the round is dropped,
/// a task waits for the missing answers, so that each of them is noted.
pub(super) struct Round<A, F>
where
    F: Future<Output: Send> + Send + 'static,
{
    nodes: Arc<[Arc<Node>]>,
    ask: A,
    pending: FuturesUnordered<Answer<F>>,
    /// The servers that would keep the caller waiting. They are asked if the others can't decide.
    deferred: Vec<usize>,
}

/// The answer of the server at this place. The future is in a box, because it is large and is moved around.
struct Answer<F> {
    place: usize,
    answer: Pin<Box<F>>,
}

impl<F: Future> Future for Answer<F> {
    type Output = (usize, F::Output);

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let answer = ready!(self.answer.as_mut().poll(cx));
        Poll::Ready((self.place, answer))
    }
}

/// Whether the server has a connection already.
pub(super) type Ready = bool;

impl<A, F> Round<A, F>
where
    A: Fn(usize, Arc<Node>, Ready) -> F,
    F: Future<Output: Send> + Send + 'static,
{
    /// Asks the servers at `places` that can answer at once, or all of them if these are too few for a majority.
    pub(super) fn begin(nodes: &Arc<[Arc<Node>]>, places: impl Fn(usize) -> bool, ask: A) -> Round<A, F> {
        let mut round = Round { nodes: nodes.clone(), ask, pending: FuturesUnordered::new(), deferred: Vec::new() };
        for (place, node) in nodes.iter().enumerate().filter(|(place, _)| places(*place)) {
            if node.is_ready() {
                let answer = Box::pin((round.ask)(place, node.clone(), true));
                round.pending.push(Answer { place, answer });
            } else {
                round.deferred.push(place);
            }
        }
        if round.pending.len() <= nodes.len() / 2 {
            round.ask_deferred();
        }
        round
    }

    /// Asks all servers at `places`.
    pub(super) fn with_all(nodes: &Arc<[Arc<Node>]>, places: impl Fn(usize) -> bool, ask: A) -> Round<A, F> {
        let deferred = (0..nodes.len()).filter(|place| places(*place)).collect();
        let mut round = Round { nodes: nodes.clone(), ask, pending: FuturesUnordered::new(), deferred };
        round.ask_deferred();
        round
    }

    /// Asks the servers that were deferred. Says whether there were any.
    pub(super) fn ask_deferred(&mut self) -> bool {
        let any = !self.deferred.is_empty();
        for place in std::mem::take(&mut self.deferred) {
            if let Some(node) = self.nodes.get(place) {
                let answer = Box::pin((self.ask)(place, node.clone(), false));
                self.pending.push(Answer { place, answer });
            }
        }
        any
    }

    /// The servers that were not asked.
    pub(super) fn deferred(&self) -> &[usize] {
        &self.deferred
    }

    /// The next answer, with the place of its server. Nothing when all have answered.
    ///
    /// # Cancel safety
    ///
    /// No answer is lost if the future is dropped.
    pub(super) async fn next(&mut self) -> Option<(usize, F::Output)> {
        next(&mut self.pending).await
    }

    /// Takes in the answers that are there by now, and doesn't wait for others. They are noted, and not returned.
    pub(super) fn note_ready(&mut self) {
        let mut cx = Context::from_waker(Waker::noop());
        while let Poll::Ready(Some(_)) = Pin::new(&mut self.pending).poll_next(&mut cx) {}
    }

    /// Sends the requests, and doesn't wait for the answers.
    pub(super) async fn send(&mut self) {
        // If an answer is there already, it was noted.
        poll_fn(|cx| {
            let _noted = Pin::new(&mut self.pending).poll_next(cx);
            Poll::Ready(())
        })
        .await;
    }
}

async fn next<F: Future>(pending: &mut FuturesUnordered<Answer<F>>) -> Option<(usize, F::Output)> {
    poll_fn(|cx| Pin::new(&mut *pending).poll_next(cx)).await
}

impl<A, F> Drop for Round<A, F>
where
    F: Future<Output: Send> + Send + 'static,
{
    fn drop(&mut self) {
        if self.pending.is_empty() {
            return;
        }
        let mut pending = std::mem::take(&mut self.pending);
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(async move { while next(&mut pending).await.is_some() {} });
        }
    }
}
