//! Locks that a call acquires shortly before its turn in the local queue of another key.
//! `call/acquire/wait_hot.rs` explains when that happens, and sends the requests.
//!
//! A prefetch is a token that is offered to its call once it is granted. Each local queue lists the
//! calls that want one in [`Upcoming`].
//!
//! # Invariants
//!
//! - A prefetch gives way to every other call in this process.
//! - The watchdog releases a prefetch on time, even if its call isn't polled or its runtime is blocked.
//! - A chain of hand-overs prefetches for no more calls than the previous chain has reached. If the
//!   functions are too slow for a hand-over, only the first chain wastes its prefetches.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::oneshot;

use super::HandOvers;
use crate::base::clock::Time;
use crate::base::sync::Mutex;
use crate::lease::TokenGuard;
use crate::request::Request;

/// Receives a call's prefetched locks, or closes if the store refuses them. Dropping it releases them.
pub(crate) type Prefetch = oneshot::Receiver<TokenGuard>;

/// The calls in one local queue that have other keys to acquire, in the order of their arrival.
#[derive(Default)]
pub(crate) struct Upcoming {
    calls: Mutex<BTreeMap<u64, Waiting>>,
    /// `None` until one of the calls has had its turn.
    chain: Mutex<Option<Chain>>,
}

/// The calls that receive a queue's lock one after another, from one grant of the store.
#[derive(Clone, Copy)]
struct Chain {
    /// When the hand-overs must stop, which identifies the chain.
    until: Time,
    /// How many calls have followed the first one.
    reached: usize,
    /// How many calls the previous chain has reached.
    expected: usize,
}

struct Waiting {
    /// The request for the call's other keys.
    others: Arc<Request>,
    /// The call's prefetch since this process last received the queue's lock from the store.
    prefetch: Option<Prefetch>,
}

impl Upcoming {
    /// Adds a call, until the returned value is dropped.
    pub(crate) fn add(self: Arc<Self>, others: Arc<Request>) -> Registration {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);

        let prefetch = None;
        self.calls
            .lock()
            .insert(number, Waiting { others, prefetch });
        Registration { list: self, number }
    }

    /// Records that a call has received the lock, and returns how many more calls are likely to.
    pub(crate) fn count_turn(&self, hand_overs: HandOvers) -> usize {
        let mut latest = self.chain.lock();
        let chain = match *latest {
            Some(chain) if chain.until == hand_overs.until => Chain {
                reached: chain.reached + 1,
                ..chain
            },
            previous => Chain {
                until: hand_overs.until,
                reached: 0,
                expected: previous.map_or(usize::MAX, |it| it.reached),
            },
        };
        *latest = Some(chain);

        let likely = chain.expected.saturating_sub(chain.reached);
        likely.min(hand_overs.left())
    }

    /// Calls `begin` for each of the first `count` calls that doesn't have a prefetch yet. Returns the
    /// tokens that it has created, each with the channel to its call.
    pub(crate) fn begin_next(
        &self,
        count: usize,
        begin: &dyn Fn(&Request) -> Option<TokenGuard>,
    ) -> Vec<(TokenGuard, oneshot::Sender<TokenGuard>)> {
        let mut started = Vec::new();
        for call in self.calls.lock().values_mut().take(count) {
            if call.prefetch.is_none()
                && let Some(token) = begin(&call.others)
            {
                let (sender, prefetch) = oneshot::channel();
                call.prefetch = Some(prefetch);
                started.push((token, sender));
            }
        }
        started
    }

    /// Cancels all prefetches, because their calls have to wait for another process first.
    pub(crate) fn cancel_all(&self) {
        let mut calls = self.calls.lock();
        let prefetches = calls.values_mut().filter_map(|call| call.prefetch.take());
        let prefetches: Vec<_> = prefetches.collect();
        drop((calls, prefetches));
    }
}

/// A call's entry in [`Upcoming`]. Dropping it cancels the call's prefetch.
pub(crate) struct Registration {
    list: Arc<Upcoming>,
    number: u64,
}

impl Registration {
    /// Leaves the list, and returns the call's prefetch.
    pub(crate) fn leave(&self) -> Option<Prefetch> {
        let call = self.list.calls.lock().remove(&self.number);
        call?.prefetch
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        drop(self.leave());
    }
}
