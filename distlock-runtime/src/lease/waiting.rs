//! Lets the next local call and a shutdown find the tokens of earlier calls, and wait for them.
//!
//! A call that is dropped, loses its lock or releases in the background leaves its release to another
//! task. Until that release reaches the store, the next call in this process may find the lock still
//! held by its predecessor. That call waits for the release and then tries again.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::record::Entry;
use super::retry::Tick;
use super::state::Event;
use super::tokens::{TokenRef, Tokens};
use crate::LostReason;
use crate::base::sync::when;
use crate::request::{Acquisition, Fate};
use crate::types::key::{Key, Keys};

/// # For the next call
impl Tokens {
    /// Releases any of `keys` that were only prefetched for another call. Returns whether this process
    /// is now releasing any of `keys`, for that reason or another.
    pub(crate) fn make_way_for(self: &Arc<Self>, keys: &Keys) -> bool {
        self.has_keys.load(Ordering::Relaxed)
            && (self.cancel_prefetches(keys) || self.is_releasing(keys))
    }

    /// Cancels the prefetches for any of `keys`. Returns whether there were any.
    pub(crate) fn cancel_prefetches(self: &Arc<Self>, keys: &Keys) -> bool {
        let prefetches = self.listed(keys.iter(), &|it| it.state.is_prefetch());
        for prefetch in &prefetches {
            prefetch.step(Event::GiveWay);
        }
        !prefetches.is_empty()
    }

    /// Returns whether a call that has ended is still releasing any of `keys`.
    pub(crate) fn is_releasing(self: &Arc<Self>, keys: &Keys) -> bool {
        self.is_awaited(keys, Tick::MAX)
    }

    /// Waits until the calls that have ended have released `keys`.
    pub(super) async fn released(self: &Arc<Self>, keys: &Keys) {
        let refused = self.tick();
        let is_released = || (!self.is_awaited(keys, refused)).then_some(());
        when(&self.changed, is_released).await;
    }

    fn is_awaited(self: &Arc<Self>, keys: &Keys, refused: Tick) -> bool {
        let awaited = self.listed(keys.iter(), &|it| it.state.delays_next_call(refused));
        awaited.iter().any(|it| it.record.since < refused)
    }

    /// Returns the result for `key` that an earlier call has returned, if it isn't saved yet.
    pub(crate) fn unsaved_result(self: &Arc<Self>, key: &Key) -> Option<Arc<str>> {
        let find = |entry: &Entry| {
            let mut results = entry.unsaved().filter_map(Acquisition::result);
            let result = results.find(|it| it.key == *key && it.fate() == Fate::Unsaved)?;
            Some(result.text.clone())
        };

        let listed = self.listed([key], &|_| true);
        listed.iter().find_map(|it| find(&it.record.entry.lock()))
    }
}

/// # For a shutdown
impl Tokens {
    /// Tells all holders that a shutdown has begun, and stops waiting for `min_hold`. From now on, a
    /// result that the store rejects is abandoned immediately, because the process may not live for
    /// another `ttl`.
    pub(crate) fn begin_shutdown(self: &Arc<Self>) {
        self.is_shutting_down.store(true, Ordering::SeqCst);

        for token in self.scheduled(&|_| true) {
            token.step(Event::Shutdown);

            let lease = token.record.entry.lock().lease.clone();
            if let Some(lease) = lease {
                lease.note_shutdown();
                lease.0.lost.notify_waiters();
            }
        }
    }

    /// Stops all renewals, and marks their leases as lost. Returns their tokens.
    pub(crate) fn lose_all(self: &Arc<Self>) -> Vec<TokenRef> {
        let held = self.scheduled(&|it| it.renewal.is_some());
        for token in &held {
            let lease = token.update(|it| it.renewal.take().and(it.lease.clone()));
            if let Some(lease) = lease {
                lease.lose(LostReason::Shutdown, 0);
            }
        }
        held
    }

    /// Reports all unsaved results as lost, because the process may exit now.
    pub(crate) fn report_unsaved(&self) {
        for locks in self.take_unsaved() {
            if locks.result().is_some_and(|it| it.fate() == Fate::Unsaved) {
                let why = "the store didn't accept the result before shutdown";
                locks.reporter().result_lost(why);
            }
        }
    }
}

impl TokenRef {
    /// Releases a token from [`Tokens::lose_all`], unless its owner has already begun to.
    pub(crate) fn seize(&self) {
        self.step(Event::Seize);
    }
}
