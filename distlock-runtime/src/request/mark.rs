//! The interface through which leases and the watchdog reach the mark of an at-most-once call.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::base::clock::Time;
use crate::store::{Boxed, MarkChange, Reply};
use crate::types::key::Key;

/// The mark of a call with `at_most_once`. `call/at_most_once/closing.rs` implements it.
pub(crate) trait Mark: fmt::Debug + Send + Sync {
    /// Checks that the mark's horizon lets the body run for a lease of `ttl` from `now`, and starts
    /// to move the horizon in the background if that is due. Returns the time before which no
    /// renewal has to check again, or `None` if the horizon is too near.
    fn check_horizon(self: Arc<Self>, now: Time, ttl: Duration) -> Option<Time>;

    /// Keeps rewriting the mark for as long as the body runs, although its lease is lost.
    fn outlive_lease(self: Arc<Self>);

    /// Returns whether the key still has this mark and no result. Then no other attempt has begun,
    /// and the call's result is still the right one to save.
    fn awaits_result(&self) -> Reply<'_, bool>;

    /// Returns a record that says that this very request is done. Only then may `recover` supply the
    /// result for a retry.
    fn tombstone(&self) -> String;

    /// Closes the mark after the store has saved the call's result, or that was given up.
    fn close_after_save(self: Arc<Self>, outcome: SaveOutcome);

    /// Returns a future that waits until the mark of a saved result is closed, for at most one
    /// command timeout. Returns `None` if there is nothing to wait for.
    fn closing(&self) -> Option<Boxed<'_, ()>>;

    /// Returns the deletion of the mark, if it belongs to `key` and has a known text.
    #[cfg_attr(not(feature = "postgres"), allow(dead_code))]
    fn deletion(&self, key: &Key) -> Option<MarkChange>;
}

/// What is known about the save of a call's result when its mark is closed.
#[derive(Clone, Copy)]
pub(crate) enum SaveOutcome {
    /// The store has confirmed the save.
    Saved,
    /// The save was given up, or was part of a transaction that may have been rolled back. Only a
    /// read can tell whether the key has a result.
    Unknown,
}

impl SaveOutcome {
    pub(crate) fn saved_if(is_confirmed: bool) -> SaveOutcome {
        if is_confirmed {
            SaveOutcome::Saved
        } else {
            SaveOutcome::Unknown
        }
    }
}

/// The mark that a call's result makes needless.
#[derive(Debug)]
pub(crate) struct ResultMark {
    pub(crate) attempt: Arc<dyn Mark>,
    /// The deletion that the store may make together with the release.
    pub(crate) deletion: Option<Arc<MarkChange>>,
}
