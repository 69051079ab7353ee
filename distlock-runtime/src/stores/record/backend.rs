//! What keeps the records of a [`RecordStore`](super::store::RecordStore).

use std::fmt;

pub(crate) use super::format::{unword, word};
use crate::store::{Finding, StoreError};

pub(crate) type Reply<T> = Result<T, StoreError>;

/// A map from keys to texts, with compare-and-swap and a clock. All times are microseconds since 1970 by that clock.
///
/// Its methods run on the store's own Tokio runtime, and are dropped at their timeout. In one process, the requests for one key come
/// one after the other.
pub(crate) trait Backend: fmt::Debug + Send + Sync + 'static {
    /// What tells one write of a key from any other.
    type Version: Send;
    /// Where a page of keys begins.
    type Cursor: Send + 'static;

    /// Checks that the backend can be reached, and takes writes if `writes`.
    fn connect(&self, writes: bool) -> impl Future<Output = Reply<()>> + Send;

    fn get(&self, key: &str) -> impl Future<Output = Reply<Found<Self::Version>>> + Send;

    /// Writes or deletes a record, if the key still has the `old` version, or still none. Returns whether it did.
    fn put_if(&self, key: &str, old: Option<Self::Version>, change: Change)
    -> impl Future<Output = Reply<bool>> + Send;

    /// Returns a page of keys, and the cursor of the next page. Without a cursor, a search for expired keys may begin anywhere.
    fn keys(
        &self,
        wanted: Wanted,
        from: Option<Self::Cursor>,
    ) -> impl Future<Output = Reply<Page<Self::Cursor>>> + Send;

    fn diagnose(&self) -> impl Future<Output = Vec<Finding>> + Send;

    /// Says where a key's record is, so that an operator can find it.
    fn locate(&self, key: &str) -> String;
}

pub(crate) type Page<C> = (Vec<String>, Option<C>);

pub(crate) struct Found<V> {
    pub(crate) record: Option<(String, V)>,
    /// It may be earlier than the read, but not earlier than the request.
    pub(crate) now: u64,
}

pub(crate) struct Change {
    /// `None` deletes the record.
    pub(crate) row: Option<Row>,
    /// Whether a result or a fencing token has changed. Such a change has to survive a power failure, while a lease needn't.
    pub(crate) is_durable: bool,
}

/// A record, and the two times by which [`Backend::keys`] searches.
pub(crate) struct Row {
    pub(crate) text: String,
    pub(crate) held_until: u64,
    pub(crate) expires: u64,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Wanted {
    /// `held_until` is still to come.
    Held,
    /// `expires` has passed.
    Expired,
}

pub(crate) fn damaged(place: &str) -> StoreError {
    StoreError::permanent(format!(
        "{place} is damaged, or a later version of distlock wrote it; it may have had a saved result, so delete it only if that work may \
         run again"
    ))
}
