//! The status of a key, and helpers for paginated lists.

use std::pin::Pin;
use std::time::{Duration, SystemTime};

use futures_util::{Stream, TryFutureExt, stream};

use super::{LockMode, StoreError};
use crate::base::erased::boxed;

/// Describes who holds a lock and who waits for it, at one moment. Don't decide by it whether work
/// may run: take the lock.
///
/// Keys and owners are texts that others have chosen. Escape them before you show them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockStatus {
    /// The key of the lock.
    pub key: String,
    /// The holders. Empty if the lock is free.
    pub holders: Vec<Holder>,
    /// The store's queue, from its front. The calls of one process share a position if they want
    /// the lock exclusively. A call that only retries isn't listed, nor is any on a store without a
    /// queue.
    pub waiters: Vec<Waiter>,
    /// The saved result, if an idempotent call has saved one.
    pub result: Option<SavedResult>,
}

/// Describes a holder of a lock. A field is `None` if the holder, an older version of distlock or
/// another client, hasn't stored it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holder {
    /// `host/pid`, or the name that the process has set.
    pub owner: String,
    /// The token of the acquisition, which the holder's log shows, too. `None` for another client
    /// than distlock.
    pub token: Option<String>,
    /// The mode in which the lock is held.
    pub mode: LockMode,
    /// When the lock was acquired, by a wall clock. On Redis and PostgreSQL, a reader or a permit
    /// counts from when it began to wait.
    pub since: Option<SystemTime>,
    /// How long the lease lasts without a renewal.
    pub remaining: Option<Duration>,
    /// Whether the lock was revoked, so that it can't be renewed.
    pub is_revoked: bool,
    /// Whether the lease has ended, and an open PostgreSQL transaction still keeps the lock.
    pub is_kept_by_transaction: bool,
}

/// Describes a position in the queue of a lock.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Waiter {
    /// `host/pid`, or the name that the process has set.
    pub owner: String,
    /// The mode in which the waiter wants the lock.
    pub mode: LockMode,
}

/// Describes the saved result of a key, without its contents.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SavedResult {
    /// When the store deletes the result. `None` if it never does.
    pub expires: Option<SystemTime>,
    /// The time until the result expires, by the store's own clock. Only built-in stores set this,
    /// because another store's `expires` may come from any wall clock.
    pub(crate) remaining: Option<Duration>,
}

/// The locks or keys that a store lists, page by page. A page may be empty. The stream ends after
/// an error.
pub type Pages<'a, T = LockStatus> =
    Pin<Box<dyn Stream<Item = Result<Vec<T>, StoreError>> + Send + 'a>>;

impl LockStatus {
    /// Describes a free lock, for a store. The other fields can be set afterwards.
    pub fn new(key: impl Into<String>) -> LockStatus {
        LockStatus {
            key: key.into(),
            holders: Vec::new(),
            waiters: Vec::new(),
            result: None,
        }
    }

    /// Returns `true` if somebody holds the lock.
    pub fn is_held(&self) -> bool {
        !self.holders.is_empty()
    }
}

impl Holder {
    /// Describes a holder, for a store. The other fields can be set afterwards.
    pub fn new(owner: impl Into<String>, mode: LockMode) -> Holder {
        Holder {
            owner: owner.into(),
            token: None,
            mode,
            since: None,
            remaining: None,
            is_revoked: false,
            is_kept_by_transaction: false,
        }
    }
}

impl Waiter {
    /// Describes a waiter, for a store.
    pub fn new(owner: impl Into<String>, mode: LockMode) -> Waiter {
        Waiter {
            owner: owner.into(),
            mode,
        }
    }
}

impl SavedResult {
    /// Describes a result that expires after `remaining`, or never.
    pub(crate) fn lasting(remaining: Option<Duration>) -> SavedResult {
        SavedResult {
            expires: remaining
                .and_then(|remaining| crate::base::clock::wall_time().checked_add(remaining)),
            remaining,
        }
    }
}

/// Returns a stream of pages, from the cursor `first` on. `page` reads one page, and returns the
/// next cursor if there is one.
pub(crate) fn pages<'a, T: 'a, C: Send + 'a, F>(
    first: C,
    mut page: impl FnMut(C) -> F + Send + 'a,
) -> Pages<'a, T>
where
    F: Future<Output = Result<(Vec<T>, Option<C>), StoreError>> + Send + 'a,
{
    Box::pin(stream::try_unfold(Some(first), move |cursor| {
        let page = cursor.map(|cursor| boxed(page(cursor)));
        async move {
            let Some(page) = page else { return Ok(None) };
            page.await.map(Some)
        }
    }))
}

/// Does the same as [`pages`] for locks, and filters out the free ones.
pub(crate) fn paged<'a, C: Send + 'a, F>(
    first: C,
    mut page: impl FnMut(C) -> F + Send + 'a,
) -> Pages<'a>
where
    F: Future<Output = Result<(Vec<LockStatus>, Option<C>), StoreError>> + Send + 'a,
{
    pages(first, move |cursor| {
        boxed(page(cursor)).map_ok(|(mut locks, next)| {
            locks.retain(LockStatus::is_held);
            (locks, next)
        })
    })
}
