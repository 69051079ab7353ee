//! Locks that a call acquires shortly before its turn in the local queue of another key.
//! `call/acquire/wait_hot.rs` explains when that happens, and sends the requests.
//!
//! # Data
//!
//! A [`Prefetch`] is one attempt to acquire a call's other keys. It is first in flight, and then
//! [`Parked`] until the call takes it. Each local queue lists the calls that want a prefetch in
//! [`Upcoming`]. The lock manager finds the prefetch for a key in [`Prefetches`].
//!
//! # Invariants
//!
//! - A key has at most one prefetch.
//! - A prefetch is never renewed. Once it is parked, the watchdog releases it on time, even if its call
//!   isn't polled or its runtime is blocked.
//! - A prefetch gives way to every other call in this process. Cancelling it registers a pending
//!   release, which the other call then waits for.
//! - A chain of hand-overs prefetches for no more calls than the previous chain has reached. If the
//!   functions are too slow for a hand-over, only the first chain wastes its prefetches.

use std::collections::{BTreeMap, HashMap};
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use tokio::sync::Notify;

use super::HandOvers;
use crate::base::clock::Time;
use crate::base::sync::{Mutex, when};
use crate::lease::{Parked, RenewalState, Watchdog};
use crate::request::{Acquisition, Request};
use crate::types::key::{Key, Keys};

/// A lock manager's prefetches that are in flight or parked.
#[derive(Default)]
pub(crate) struct Prefetches {
    by_key: Mutex<HashMap<Key, Arc<Prefetch>>>,
    /// The number of entries. While it is 0, calls don't need to lock `by_key`.
    len: AtomicUsize,
}

/// One attempt to acquire locks for a call that is still waiting for another lock.
pub(crate) struct Prefetch {
    request: Arc<Request>,
    registry: Arc<Prefetches>,
    watchdog: Arc<Watchdog>,
    state: Mutex<State>,
    answered: Notify,
}

enum State {
    InFlight,
    /// The request is in flight, but nobody wants its locks.
    Cancelled {
        _pending_release: Box<dyn Send>,
    },
    Parked(Parked, RenewalState),
    Over,
}

impl Prefetches {
    /// Registers a prefetch for the keys of `request`, unless one of them already has a prefetch.
    pub(crate) fn begin(
        self: &Arc<Self>,
        request: Arc<Request>,
        watchdog: &Arc<Watchdog>,
    ) -> Option<InFlight> {
        let mut by_key = self.by_key.lock();
        if request.keys.iter().any(|key| by_key.contains_key(key)) {
            return None;
        }

        let prefetch = Arc::new(Prefetch {
            request,
            registry: self.clone(),
            watchdog: watchdog.clone(),
            state: Mutex::new(State::InFlight),
            answered: Notify::new(),
        });
        for key in prefetch.request.keys.iter() {
            by_key.insert(key.clone(), prefetch.clone());
        }
        self.len.store(by_key.len(), Ordering::Relaxed);
        Some(InFlight(prefetch))
    }

    /// Cancels the prefetches for any of `keys`. Returns whether there were any.
    pub(crate) fn cancel(&self, keys: &Keys) -> bool {
        if self.len.load(Ordering::Relaxed) == 0 {
            return false;
        }

        let by_key = self.by_key.lock();
        let found: Vec<_> = keys
            .iter()
            .filter_map(|key| by_key.get(key).cloned())
            .collect();
        drop(by_key);

        for prefetch in &found {
            prefetch.cancel();
        }
        !found.is_empty()
    }

    fn remove(&self, prefetch: &Prefetch) {
        let mut by_key = self.by_key.lock();
        for key in prefetch.request.keys.iter() {
            // A newer prefetch may have replaced this one.
            let is_ours = |known: &Arc<Prefetch>| std::ptr::eq(&raw const **known, prefetch);
            if by_key.get(key).is_some_and(is_ours) {
                by_key.remove(key);
            }
        }
        self.len.store(by_key.len(), Ordering::Relaxed);
    }
}

impl Prefetch {
    /// Releases the locks, or arranges for that to happen when the store has replied.
    fn cancel(&self) {
        if matches!(*self.state.lock(), State::Over) {
            return;
        }

        // Register the release first, so that other calls always find either it or the prefetch.
        let pending = self.watchdog.begin_release(&self.request);
        let mut state = self.state.lock();
        let next = match *state {
            State::InFlight | State::Cancelled { .. } => State::Cancelled {
                _pending_release: Box::new(pending),
            },
            State::Parked(..) | State::Over => State::Over,
        };
        let previous = mem::replace(&mut *state, next);
        drop(state);

        drop(previous);
        self.registry.remove(self);
    }

    /// Waits for the store's reply, and takes the locks if they are still parked.
    async fn take(&self) -> Option<(Acquisition, RenewalState)> {
        let has_reply = || (!matches!(*self.state.lock(), State::InFlight)).then_some(());
        when(&self.answered, has_reply).await;

        let mut state = self.state.lock();
        if !matches!(*state, State::Parked(..)) {
            return None;
        }
        let previous = mem::replace(&mut *state, State::Over);
        drop(state);

        self.registry.remove(self);
        match previous {
            State::Parked(parked, progress) => Some((parked.take()?, progress)),
            _ => None,
        }
    }
}

/// The sender's handle to a prefetch. Dropping it ends a prefetch that hasn't parked its locks.
pub(crate) struct InFlight(Arc<Prefetch>);

impl InFlight {
    pub(crate) fn request(&self) -> &Arc<Request> {
        &self.0.request
    }

    /// Keeps the locks for the call, or releases them if the prefetch has been cancelled.
    pub(crate) fn finish(self, parked: Parked, progress: RenewalState) {
        let mut state = self.0.state.lock();
        if matches!(*state, State::InFlight) {
            *state = State::Parked(parked, progress);
            return;
        }

        // Release the locks while the cancellation is still registered as pending.
        drop(state);
        drop(parked);
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        let is_parked = matches!(*state, State::Parked(..));
        let previous = (!is_parked).then(|| mem::replace(&mut *state, State::Over));
        drop(state);

        if previous.is_some() {
            self.0.registry.remove(&self.0);
        }
        self.0.answered.notify_waiters();
    }
}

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
    prefetch: Option<Arc<Prefetch>>,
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
    /// prefetches that it has begun.
    pub(crate) fn begin_next(
        &self,
        count: usize,
        begin: &dyn Fn(&Request) -> Option<InFlight>,
    ) -> Vec<InFlight> {
        let mut started = Vec::new();
        for call in self.calls.lock().values_mut().take(count) {
            if call.prefetch.is_none()
                && let Some(in_flight) = begin(&call.others)
            {
                call.prefetch = Some(in_flight.0.clone());
                started.push(in_flight);
            }
        }
        started
    }

    /// Cancels all prefetches, because their calls have to wait for another process first.
    pub(crate) fn cancel_all(&self) {
        let mut calls = self.calls.lock();
        let prefetches = calls.values_mut().filter_map(|call| call.prefetch.take());
        let prefetches: Vec<_> = prefetches.collect();
        drop(calls);

        for prefetch in prefetches {
            prefetch.cancel();
        }
    }
}

/// A call's entry in [`Upcoming`]. Dropping it cancels the call's prefetch.
pub(crate) struct Registration {
    list: Arc<Upcoming>,
    number: u64,
}

impl Registration {
    /// Leaves the list, and returns the call's prefetch.
    pub(crate) fn leave(&self) -> Option<Prefetched> {
        let call = self.list.calls.lock().remove(&self.number);
        call?.prefetch.map(Prefetched)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        drop(self.leave());
    }
}

/// The prefetch of a call whose turn has come. Dropping it cancels the prefetch.
pub(crate) struct Prefetched(Arc<Prefetch>);

impl Prefetched {
    /// Waits for the store's reply, and returns the locks unless they were refused or have been
    /// released.
    pub(crate) async fn take(self) -> Option<(Acquisition, RenewalState)> {
        self.0.take().await
    }
}

impl Drop for Prefetched {
    fn drop(&mut self) {
        self.0.cancel();
    }
}
