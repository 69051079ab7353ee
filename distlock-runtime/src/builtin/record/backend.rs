//! The interface to the key-value store that a [`RecordStore`](super::store::RecordStore) uses.

use std::fmt;
use std::future::ready;
use std::time::Duration;

use crate::store::{Finding, StoreError};

/// A page of keys, and the cursor of the next page if there is one.
pub(crate) type Page<C> = (Vec<String>, Option<C>);

/// A key-value store for strings, with compare-and-swap and a clock that all processes share.
///
/// All times are in microseconds since the Unix epoch, as measured by that clock.
///
/// The methods run on the store's own Tokio runtime and must not block it. Within a process, the
/// requests for any one key are made one at a time.
///
/// The store drops a method's future when the request times out, or earlier if the reply is no
/// longer needed. Don't reuse a connection that is still waiting for such a reply, because the
/// connection may be dead.
///
/// The backend's `Debug` output appears in error messages, so it must not contain secrets.
pub trait Backend: fmt::Debug + Send + Sync + 'static {
    /// A value that identifies one write to a key.
    ///
    /// A version must never repeat, even if the key is deleted and then created again.
    type Version: Send;
    /// The position at which a page of keys starts.
    type Cursor: Send + 'static;

    /// Whether the methods may block their thread. For built-in backends only.
    ///
    /// If this is `true`, the store runs the methods on two threads, and uses a third thread to
    /// enforce timeouts.
    #[doc(hidden)]
    const MAY_BLOCK: bool = false;

    /// Whether a release that saves a result also deletes the call's mark. For built-in backends
    /// only.
    ///
    /// Deleting the mark takes a second write, which is only worthwhile if writes don't need a
    /// network round trip. The default is `MAY_BLOCK`, because a blocking backend is assumed to be
    /// on the local machine.
    #[doc(hidden)]
    const DELETES_MARKS: bool = Self::MAY_BLOCK;

    /// Predicts the result of `get` without sending a request, for example from a cache. For
    /// built-in backends only.
    ///
    /// A step uses a guess only as the basis for a write, so the compare-and-swap verifies the
    /// guessed record. If the guessed time is only an estimate, the write must also fail when that
    /// time is in the future or far in the past.
    #[doc(hidden)]
    fn guess(&self, _key: &str) -> Option<Found<Self::Version>> {
        None
    }

    /// Returns whether an at-most-once function may start without a call to
    /// [`check_durability`](Self::check_durability). For built-in backends only.
    #[doc(hidden)]
    fn is_known_durable(&self) -> bool {
        true
    }

    /// Fails if the backend provably forgets the marks of at-most-once calls, or can't find that
    /// out within `time`. For built-in backends only.
    #[doc(hidden)]
    fn check_durability(
        &self,
        _time: Duration,
    ) -> impl Future<Output = Result<(), StoreError>> + Send {
        ready(Ok(()))
    }

    /// Returns the latest record for a key, along with the current time.
    ///
    /// Keys are up to 1,024 bytes long and must be compared byte by byte.
    fn get(
        &self,
        key: &str,
    ) -> impl Future<Output = Result<Found<Self::Version>, StoreError>> + Send;

    /// Writes or deletes a record if its version is still `old`, and returns whether it did so.
    ///
    /// If `old` is `None`, the key must still have no record.
    ///
    /// Don't wait for another writer. Return `false` instead, and the store will retry. If the
    /// write may have been applied, or could still be applied later, return
    /// [`StoreError::unanswered`].
    fn put_if(
        &self,
        key: &str,
        old: Option<Self::Version>,
        change: Change,
    ) -> impl Future<Output = Result<bool, StoreError>> + Send;

    /// Returns a page of the keys that match `search`, and the cursor for the next page.
    ///
    /// If `from` is `None`, a search for expired keys may start anywhere.
    #[allow(
        clippy::type_complexity,
        reason = "an alias would hide the types from implementors"
    )]
    fn keys(
        &self,
        search: Search,
        from: Option<Self::Cursor>,
    ) -> impl Future<Output = Result<(Vec<String>, Option<Self::Cursor>), StoreError>> + Send;

    /// Checks that the backend is reachable.
    ///
    /// This method must succeed even if [`migrate`](Self::migrate) hasn't run yet. The default
    /// implementation does nothing.
    fn connect(&self) -> impl Future<Output = Result<(), StoreError>> + Send {
        ready(Ok(()))
    }

    /// Closes the backend's connections gracefully, like
    /// [`Store::disconnect`](crate::store::Store::disconnect).
    ///
    /// The default implementation does nothing.
    fn disconnect(&self) -> impl Future<Output = ()> + Send {
        ready(())
    }

    /// Checks that the backend accepts writes.
    ///
    /// The store uses this method to detect the end of an outage.
    /// Unless the backend [may block](Self::MAY_BLOCK), the store also calls it every 2 s while a
    /// lock is held, to keep a connection open for renewals.
    ///
    /// The default implementation reads a key.
    fn ping(&self) -> impl Future<Output = Result<(), StoreError>> + Send {
        async { self.get("ping").await.map(drop) }
    }

    /// Creates whatever the backend needs, such as a table.
    ///
    /// This method may be called more than once. The default implementation does nothing.
    fn migrate(&self) -> impl Future<Output = Result<(), StoreError>> + Send {
        ready(Ok(()))
    }

    /// Checks the backend's settings and returns the findings.
    ///
    /// The default implementation returns an empty list.
    fn diagnose(&self) -> impl Future<Output = Vec<Finding>> + Send {
        ready(Vec::new())
    }

    /// Describes where a key's record is stored, for use in errors that an operator must act on.
    fn locate(&self, key: &str) -> String {
        let _ = key;
        format!("the key's record in {self:?}")
    }
}

/// A record and the current time, as returned by [`Backend::get`].
#[derive(Debug)]
pub struct Found<V> {
    /// The record's text and version, or `None` if the key has no record.
    pub record: Option<(String, V)>,
    /// The current time according to the backend's clock.
    ///
    /// The backend must read its clock after the request is made, but may do so before it reads the
    /// record.
    pub now: u64,
}

/// A write for [`Backend::put_if`] to apply.
#[derive(Debug)]
#[non_exhaustive]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct Change {
    /// The new text of the record, or `None` to delete the record.
    ///
    /// The text may include a saved result of up to 1 MiB.
    pub record: Option<String>,
    /// The time at which the last lease expires, or at which the mark of an `at_most_once` call
    /// expires.
    ///
    /// Store this value so that you can answer [`Search::Held`].
    pub held_until: u64,
    /// The time from which the record may be deleted.
    ///
    /// Store this value so that you can answer [`Search::Expired`].
    pub expires: u64,
    /// Whether the change must survive a power failure.
    ///
    /// This is `true` if a result or a fencing token has changed.
    pub is_durable: bool,
    /// Whether the record has no result and no fencing token, both before and after the change. It
    /// is safe to lose such a record entirely in a power failure.
    #[cfg_attr(not(all(unix, feature = "file")), allow(dead_code))]
    pub(crate) is_expendable: bool,
    /// Whether the record has nothing left but its last fencing token.
    #[cfg_attr(not(feature = "file"), allow(dead_code))]
    pub(crate) is_only_token: bool,
    /// Whether the change extends a lease. Delaying such a change can cause a lock to be lost.
    #[cfg_attr(not(feature = "mysql"), allow(dead_code))]
    pub(crate) is_renewal: bool,
    /// The time that the rule assumed, if the change is based on [`Backend::guess`].
    #[cfg_attr(
        not(any(feature = "mysql", all(unix, feature = "file"))),
        allow(dead_code)
    )]
    pub(crate) guessed_now: Option<u64>,
}

/// Selects the keys that [`Backend::keys`] returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Search {
    /// Matches keys whose [`Change::held_until`] is in the future.
    Held,
    /// Matches keys whose [`Change::expires`] has passed.
    Expired,
}

/// Returns the error for a record that can't be parsed. `place` comes from [`Backend::locate`].
pub(crate) fn damaged(place: &str) -> StoreError {
    StoreError::permanent(format!(
        "{place} is damaged, or was written by a newer version of distlock; it may contain a \
         saved result, so delete it only if the work is safe to run again"
    ))
}
