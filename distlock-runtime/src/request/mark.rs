//! The interface that leases and the watchdog use to access the mark of an at-most-once call.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use crate::base::clock::Time;
use crate::store::{Boxed, MarkChange, Reply};
use crate::types::key::Key;

/// The mark of a call with `at_most_once`. `call/at_most_once/closing.rs` implements it.
pub(crate) trait Mark: fmt::Debug + Send + Sync {
    /// Checks that the mark's horizon allows the body to run for a lease of `ttl` starting at
    /// `now`. If the horizon is due to be extended, starts extending it in the background.
    ///
    /// Returns the time until which renewals can skip this check, or `None` if the renewed lease
    /// would extend beyond the horizon.
    fn check_horizon(self: Arc<Self>, now: Time, ttl: Duration) -> Option<Time>;

    /// Keeps rewriting the mark for as long as the body runs, even though its lease has been lost.
    fn outlive_lease(self: Arc<Self>);

    /// Returns whether the key still has this mark and no result. If so, no other attempt has
    /// started, and the call's result is still the right one to save.
    fn awaits_result(&self) -> Reply<'_, bool>;

    /// Returns the record to save in place of a result that the store has rejected. The record
    /// identifies the completed request, because `recover` can't otherwise supply the result for a
    /// retry.
    fn tombstone(&self) -> String;

    /// Closes the mark once the call's result has been saved or the save has been abandoned.
    fn close_after_save(self: Arc<Self>, outcome: SaveOutcome);

    /// Returns a future that waits until the mark of a saved result is closed, for at most one
    /// command timeout. Returns `None` if there is nothing to wait for.
    fn closing(&self) -> Option<Boxed<'_, ()>>;

    /// Returns the change that deletes the mark, if the mark belongs to `key` and its contents are
    /// known.
    #[cfg_attr(not(feature = "postgres"), allow(dead_code))]
    fn deletion(&self, key: &Key) -> Option<MarkChange>;
}

/// Whether a call's result is known to be saved at the time its mark is closed.
#[derive(Clone, Copy)]
pub(crate) enum SaveOutcome {
    /// The store has confirmed the save.
    Saved,
    /// The save was abandoned, or was part of a transaction that may have been rolled back. Only a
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

/// A mark that is no longer needed once the call's result is saved.
#[derive(Debug)]
pub(crate) struct ResultMark {
    pub(crate) attempt: Arc<dyn Mark>,
    /// A request to delete the mark, which the store may carry out as part of the release.
    pub(crate) deletion: Option<Arc<MarkChange>>,
}
