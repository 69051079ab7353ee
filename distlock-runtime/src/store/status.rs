//! The status of a key, and helpers for paginated lists.

use std::pin::Pin;
use std::time::{Duration, SystemTime};

use futures_util::{Stream, TryFutureExt, stream};

use super::token::is_suspended;
use super::{LockMode, StoreError};
use crate::base::erased::boxed;

/// A snapshot of the holders and waiters of a lock.
///
/// Don't use the status to decide whether it is safe to run some work. Acquire the lock instead.
///
/// Keys and owner names are untrusted strings, so escape them before you display them.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LockStatus {
    /// The key of the lock.
    pub key: String,
    /// The holders of the lock. This is empty if the lock is free.
    pub holders: Vec<Holder>,
    /// The waiters in the store's queue, starting at the front.
    ///
    /// Calls from the same process appear as a single waiter if they request the lock exclusively.
    /// Calls that retry instead of queueing aren't listed. The list is empty if the store has no
    /// queue.
    pub waiters: Vec<Waiter>,
    /// The saved result, if an idempotent call has saved one.
    pub result: Option<SavedResult>,
}

/// Information about a holder of a lock.
///
/// A field is `None` if the holder didn't store that information, which can happen with an older
/// version of distlock or with another client.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holder {
    /// The name of the holder's process. This is `host/pid`, unless the process has set its own
    /// name.
    pub owner: String,
    /// The lock token, which also appears in the holder's log. This is `None` if the holder is a
    /// client other than distlock.
    pub token: Option<String>,
    /// The mode in which the lock is held.
    pub mode: LockMode,
    /// The wall-clock time at which the lock was acquired.
    ///
    /// For a reader or permit holder on Redis or PostgreSQL, this is the time at which it started
    /// waiting.
    pub since: Option<SystemTime>,
    /// The time until the lease expires, unless it is renewed.
    pub remaining: Option<Duration>,
    /// Whether the lock was revoked. A revoked lock can't be renewed.
    pub is_revoked: bool,
    /// Whether the lease has expired, but an open PostgreSQL transaction still holds the lock.
    pub is_kept_by_transaction: bool,
}

/// Information about a waiter in a lock's queue.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Waiter {
    /// The name of the waiter's process. This is `host/pid`, unless the process has set its own
    /// name.
    pub owner: String,
    /// The mode that the waiter requested.
    pub mode: LockMode,
}

/// Information about a key's saved result, without the result itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SavedResult {
    /// The time at which the store deletes the result, or `None` if the result never expires.
    pub expires: Option<SystemTime>,
    /// The time until the result expires, according to the store's clock. Only built-in stores set
    /// this field. It can't be derived from a custom store's `expires`, which may be based on any
    /// wall clock.
    pub(crate) remaining: Option<Duration>,
}

/// A stream of the locks or keys that a store lists, one page at a time.
///
/// A page may be empty. The stream ends after an error.
pub type Pages<'a, T = LockStatus> =
    Pin<Box<dyn Stream<Item = Result<Vec<T>, StoreError>> + Send + 'a>>;

impl LockStatus {
    /// Creates the status of a free lock, for use in a store implementation.
    ///
    /// You can set the other fields afterwards.
    pub fn new(key: impl Into<String>) -> LockStatus {
        LockStatus {
            key: key.into(),
            holders: Vec::new(),
            waiters: Vec::new(),
            result: None,
        }
    }

    /// Returns `true` if the lock has at least one holder.
    pub fn is_held(&self) -> bool {
        !self.holders.is_empty()
    }
}

impl Holder {
    /// Creates a holder, for use in a store implementation.
    ///
    /// You can set the other fields afterwards.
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

    /// Returns `true` if the lock is [suspended](crate::LockGuard::suspend) until someone uses its
    /// ticket. The owner is then the process that suspended it.
    pub fn is_suspended(&self) -> bool {
        self.token.as_deref().is_some_and(is_suspended)
    }

    pub(crate) fn has_token(&self, token: &str) -> bool {
        self.token.as_deref() == Some(token)
    }
}

impl Waiter {
    /// Creates a waiter, for use in a store implementation.
    pub fn new(owner: impl Into<String>, mode: LockMode) -> Waiter {
        Waiter {
            owner: owner.into(),
            mode,
        }
    }
}

impl SavedResult {
    /// Describes a result that expires after `remaining`. `None` means that it never expires.
    pub(crate) fn lasting(remaining: Option<Duration>) -> SavedResult {
        SavedResult {
            expires: remaining
                .and_then(|remaining| crate::base::clock::wall_time().checked_add(remaining)),
            remaining,
        }
    }
}

/// Returns a stream of pages, starting at the cursor `first`. `page` reads one page, and returns
/// the next cursor if there is one.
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

/// Like [`pages`], but lists locks and leaves out those that aren't held.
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
