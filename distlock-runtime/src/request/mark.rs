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

    /// Keeps rewriting the mark for as long as the attempt runs, even though its lease is over.
    fn outlive_lease(self: Arc<Self>);

    /// Returns whether the key still has this mark and no result. If so, no other attempt has
    /// started, and the call's result is still the right one to save.
    fn awaits_result(&self) -> Reply<'_, bool>;

    /// Returns the record to save in place of a result that the store has rejected. The record
    /// identifies the completed request, because `recover` can't otherwise supply the result for a
    /// retry.
    fn tombstone(&self) -> String;

    /// Closes the mark once the fate of the call's result is known.
    fn close_after_save(self: Arc<Self>, fate: Fate);

    /// Returns a future that waits until the mark of a saved result is closed, for at most one
    /// command timeout. Returns `None` if there is nothing to wait for.
    fn closing(&self) -> Option<Boxed<'_, ()>>;

    /// Returns whether the mark belongs to `key`, and its attempt may still be working or is running
    /// `recover`.
    #[cfg_attr(not(feature = "idempotent"), allow(dead_code))]
    fn is_running_on(&self, key: &Key) -> bool;

    /// Returns the change that deletes the mark, if the mark belongs to `key` and its contents are
    /// known.
    #[cfg_attr(not(feature = "postgres"), allow(dead_code))]
    fn deletion(&self, key: &Key) -> Option<MarkChange>;
}

/// What has become of a call's result. The variants are in ascending order of precedence, because
/// the call and the watchdog can both try to save the same result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fate {
    /// The store hasn't confirmed the result, but a later request might still save it.
    Unsaved,
    /// The lock was lost, and another call has since acquired it.
    Superseded,
    /// The store has rejected the result for good, while the call still held its lock.
    Discarded,
    /// The store holds the result, or a tombstone in its place.
    Saved,
}

impl Fate {
    /// Returns whether saving has ended without another call getting in between. The call can then
    /// return its value, whatever has happened to its lock since.
    pub(crate) fn is_undisputed(self) -> bool {
        matches!(self, Fate::Discarded | Fate::Saved)
    }
}

/// A mark that is no longer needed once the call's result is saved.
#[derive(Debug)]
pub(crate) struct ResultMark {
    pub(crate) attempt: Arc<dyn Mark>,
    /// A request to delete the mark, which the store may carry out as part of the release.
    pub(crate) deletion: Option<Arc<MarkChange>>,
}
