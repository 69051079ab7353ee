//! The key-value store below a [`RecordStore`](super::store::RecordStore).

use std::fmt;
use std::future::ready;

use crate::store::{Finding, StoreError};

/// A page of keys, and the cursor of the next page if there is one.
pub(crate) type Page<C> = (Vec<String>, Option<C>);

/// A map from keys to texts, with compare-and-swap and a clock that all processes share. Times are
/// microseconds since 1970 by that clock.
///
/// The methods run on the store's own Tokio runtime, which they must not block. Their futures are
/// dropped at the timeout, or earlier if nobody needs their reply any more.
/// Don't reuse a connection that still owes such a reply, because it may be dead.
///
/// In one process, the requests for one key come one after the other. The backend's `Debug` text
/// appears in errors, so it must show no secret.
pub trait Backend: fmt::Debug + Send + Sync + 'static {
    /// Identifies one write of a key. A version must not repeat, even if the key was deleted in
    /// between.
    type Version: Send;
    /// The position at which a page of keys begins.
    type Cursor: Send + 'static;

    /// Whether the methods may block their thread. The store then has two for them, and a third
    /// that counts the timeouts. Only for the built-in backends.
    #[doc(hidden)]
    const MAY_BLOCK: bool = false;

    /// Whether a release that saves a result also deletes the call's mark, with a second write.
    /// That pays if a write costs no round trip. Only for the built-in backends.
    ///
    /// By default, a backend that may block counts as being on this machine.
    #[doc(hidden)]
    const DELETES_MARKS: bool = Self::MAY_BLOCK;

    /// Predicts the result of `get` without a request, for example from a cache. Only for the
    /// built-in backends.
    ///
    /// A step uses a guess only for a write, whose compare-and-swap verifies the guessed record.
    /// If the time is only an estimate, that write must also fail if it is in the future, or long
    /// past.
    #[doc(hidden)]
    fn guess(&self, _key: &str) -> Option<Found<Self::Version>> {
        None
    }

    /// Reads the latest record of a key, and the clock. A key has up to 1,024 bytes, and is
    /// compared byte by byte.
    fn get(
        &self,
        key: &str,
    ) -> impl Future<Output = Result<Found<Self::Version>, StoreError>> + Send;

    /// Writes or deletes a record, if the key still has the `old` version, or still has none.
    /// Returns whether it did.
    ///
    /// Don't wait for another writer: return `false`, and the store tries again. If the write may
    /// have been made, or may still be, return [`StoreError::unanswered`].
    fn put_if(
        &self,
        key: &str,
        old: Option<Self::Version>,
        change: Change,
    ) -> impl Future<Output = Result<bool, StoreError>> + Send;

    /// Returns a page of keys, and the cursor of the next page. Without a cursor, a search for
    /// expired keys may begin anywhere.
    #[allow(
        clippy::type_complexity,
        reason = "an alias would hide the types from implementors"
    )]
    fn keys(
        &self,
        search: Search,
        from: Option<Self::Cursor>,
    ) -> impl Future<Output = Result<(Vec<String>, Option<Self::Cursor>), StoreError>> + Send;

    /// Checks that the backend can be reached. It must succeed before [`migrate`](Self::migrate)
    /// has run. By default, this does nothing.
    fn connect(&self) -> impl Future<Output = Result<(), StoreError>> + Send {
        ready(Ok(()))
    }

    /// Closes the connections in an orderly way, as
    /// [`Store::disconnect`](crate::store::Store::disconnect) does. By default, this does nothing.
    fn disconnect(&self) -> impl Future<Output = ()> + Send {
        ready(())
    }

    /// Checks that the backend takes writes, to find the end of an outage. Unless the backend
    /// [may block](Self::MAY_BLOCK), this also runs every 2 s while a lock is held, to keep a connection
    /// for the renewals. By default, this reads a key.
    fn ping(&self) -> impl Future<Output = Result<(), StoreError>> + Send {
        async { self.get("ping").await.map(drop) }
    }

    /// Creates what the backend needs, such as a table. It may be called again. By default, this
    /// does nothing.
    fn migrate(&self) -> impl Future<Output = Result<(), StoreError>> + Send {
        ready(Ok(()))
    }

    /// Checks the backend's settings. By default, there are no findings.
    fn diagnose(&self) -> impl Future<Output = Vec<Finding>> + Send {
        ready(Vec::new())
    }

    /// Describes where a key's record is, for errors that an operator has to act on.
    fn locate(&self, key: &str) -> String {
        let _ = key;
        format!("the key's record in {self:?}")
    }
}

/// The result of [`Backend::get`].
#[derive(Debug)]
pub struct Found<V> {
    /// The text and its version, or `None` if the key has no record.
    pub record: Option<(String, V)>,
    /// The backend's clock. It may be earlier than the read, but not earlier than the request.
    pub now: u64,
}

/// The write that [`Backend::put_if`] has to make.
#[derive(Debug)]
#[non_exhaustive]
#[expect(clippy::struct_excessive_bools, reason = "they are independent")]
pub struct Change {
    /// The new text, which may have a saved result of 1 MiB. `None` deletes the record.
    pub record: Option<String>,
    /// The time at which the last lease ends, or the mark of a call with `at_most_once` expires.
    /// Keep it for [`Search::Held`].
    pub held_until: u64,
    /// The time from which the record may be deleted. Keep it for [`Search::Expired`].
    pub expires: u64,
    /// Whether a result or a fencing token has changed. Such a change has to survive a power
    /// failure.
    pub is_durable: bool,
    /// Whether the record has no result and no fencing token, and had none before. Such a record
    /// may be lost entirely in a power failure.
    #[cfg_attr(not(all(unix, feature = "file")), allow(dead_code))]
    pub(crate) is_expendable: bool,
    /// Whether the record has nothing left but its last fencing token.
    #[cfg_attr(not(feature = "file"), allow(dead_code))]
    pub(crate) is_only_token: bool,
    /// Whether the change extends a lease, so that a delay can cost a held lock.
    #[cfg_attr(not(feature = "mysql"), allow(dead_code))]
    pub(crate) is_renewal: bool,
    /// The time that the rule assumed, if the change is based on [`Backend::guess`].
    #[cfg_attr(
        not(any(feature = "mysql", all(unix, feature = "file"))),
        allow(dead_code)
    )]
    pub(crate) guessed_now: Option<u64>,
}

/// The filter of [`Backend::keys`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Search {
    /// The keys whose [`Change::held_until`] is in the future.
    Held,
    /// The keys whose [`Change::expires`] has passed.
    Expired,
}

/// Returns the error for a record that can't be parsed. `place` comes from [`Backend::locate`].
pub(crate) fn damaged(place: &str) -> StoreError {
    StoreError::permanent(format!(
        "{place} is damaged, or a later version of distlock wrote it; it may have had a saved \
         result, so delete it only if that work may run again"
    ))
}
