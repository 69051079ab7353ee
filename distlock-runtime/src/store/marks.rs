//! Store support for the marks of at-most-once calls, and for distlock's other records.
//!
//! Each of these records is saved under a key that ends with `%distlock.<word>`, such as
//! `%distlock.mark`. Every built-in store can list these keys.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// The suffix of the key under which a call with `at_most_once` saves its mark.
pub(crate) const MARK_SUFFIX: &str = "%distlock.mark";

/// The contents of a mark whose attempt had no effect. It is treated as if there were no mark.
pub(crate) const CLEARED_MARK: &str = r#"{"mark":1,"state":"cleared"}"#;

/// The end of a cleared mark whose contents are unique.
#[cfg(feature = "idempotent")]
pub(crate) const CLEARED_END: &str = r#","cleared":true}"#;

/// Returns whether `text` is a cleared mark of either form.
#[cfg(feature = "idempotent")]
pub(crate) fn is_cleared_mark(text: &str) -> bool {
    text == CLEARED_MARK || text.starts_with(r#"{"mark":1,"#) && text.ends_with(CLEARED_END)
}

/// Returns whether `key` has a `%distlock.` suffix. These are the keys that
/// [`Store::list_results`](super::Store::list_results) must be able to list.
pub(crate) fn is_listed(key: &str) -> bool {
    key.rsplit_once('%')
        .is_some_and(|(_, end)| end.starts_with("distlock."))
}

/// A change to a mark, which a store may piggyback on a lock request to save a round trip.
///
/// - With `acquire`: if the lock is granted, and `key` has neither a holder nor a result, the store
///   saves `text` as the result of `key`.
/// - With a `release` that saves a result: once that result is saved, the store deletes the result
///   of `key`.
///
/// A store is free to ignore the change. If the store doesn't call [`confirm`](Self::confirm),
/// distlock applies the change separately with `Store::replace_result`.
#[derive(Debug)]
#[cfg_attr(not(feature = "idempotent"), allow(dead_code))]
pub(crate) struct MarkChange {
    pub(crate) key: String,
    /// The contents of the mark to save, or the expected contents of the mark to delete.
    pub(crate) text: String,
    /// How long to keep a new mark.
    pub(crate) keep: Duration,
    is_sent: AtomicBool,
    is_confirmed: AtomicBool,
}

#[cfg_attr(not(feature = "idempotent"), allow(dead_code))]
impl MarkChange {
    pub(crate) fn new(key: String, text: String, keep: Duration) -> MarkChange {
        MarkChange {
            key,
            text,
            keep,
            is_sent: AtomicBool::new(false),
            is_confirmed: AtomicBool::new(false),
        }
    }

    /// Records that the mark might exist in the store from now on. A store calls this before it
    /// sends a request that can create the mark.
    pub(crate) fn note_sent(&self) {
        self.is_sent.store(true, Ordering::Release);
    }

    pub(crate) fn is_sent(&self) -> bool {
        self.is_sent.load(Ordering::Acquire)
    }

    /// Records that the store has made the change.
    pub(crate) fn confirm(&self) {
        self.is_confirmed.store(true, Ordering::Release);
    }

    pub(crate) fn is_confirmed(&self) -> bool {
        self.is_confirmed.load(Ordering::Acquire)
    }
}

/// The question whether a key has a mark, which a store may answer as part of `acquire` to save a
/// round trip.
///
/// The store must look for the mark after it has granted the lock, or in the same atomic step. It
/// is free to ignore the question. If the store doesn't call [`note_absent`](Self::note_absent),
/// distlock reads the mark separately with `Store::result`.
#[derive(Debug)]
#[cfg_attr(not(feature = "idempotent"), allow(dead_code))]
pub(crate) struct MarkQuery {
    /// The key under which the mark would be saved as a result.
    pub(crate) key: String,
    is_absent: AtomicBool,
}

#[cfg_attr(not(feature = "idempotent"), allow(dead_code))]
impl MarkQuery {
    pub(crate) fn new(key: String) -> MarkQuery {
        MarkQuery {
            key,
            is_absent: AtomicBool::new(false),
        }
    }

    /// Records that the store has granted the lock, and has nothing under `key`.
    pub(crate) fn note_absent(&self) {
        self.is_absent.store(true, Ordering::Release);
    }

    pub(crate) fn is_absent(&self) -> bool {
        self.is_absent.load(Ordering::Acquire)
    }
}
