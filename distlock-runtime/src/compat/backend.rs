//! The `Backend` trait and its related types. Existing programs depend on every signature and
//! default implementation in this module.
//!
//! distlock uses a `Backend` through an adapter, which has these limitations:
//!
//! - A `Backend` can't save results.
//! - `migrate` does nothing. If your `Backend` wraps the backend returned by
//!   `LockManager::backend`, call `migrate` on that lock manager instead.
//! - A single lock is always released with `release`, never with `release_all`. `passed_on` is
//!   never called.
//! - An acquisition that fails with an `interrupted` error is retried immediately only if the
//!   backend allows the same `Entry::value` to be sent again. Otherwise, the failure counts against
//!   `retry`.
//! - The built-in backends ignore the fields of `Fencing`, and always reserve 16 tokens.
//! - The backend returned by `LockManager::backend` reports a holder's name but not its token. Its
//!   `listen` method reports only the releases that are made through that backend.

#![allow(missing_docs, reason = "the module is hidden")]

mod entry;

use std::fmt;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

pub use self::entry::{Entry, Fencing};
pub(super) use self::entry::{WeakLost, split, value};
use super::StoreBackend;
pub use crate::store::{Boxed as BoxFuture, LockMode as Kind, StoreError as BackendError};
use crate::store::{Reply, Store};
use crate::{FencingToken, MemoryStore};

#[deprecated(note = "use `MemoryStore`")]
pub type MemoryBackend = StoreBackend<MemoryStore>;

/// The future for a batch request, which resolves to one reply for each entry.
pub(super) type Replies<'a, T> = BoxFuture<'a, Vec<Result<T, BackendError>>>;

/// An out-parameter through which a backend reports the connection that it uses for an attempt.
pub(super) type RouteSlot<'a> = &'a mut Option<Arc<dyn Route>>;

/// A storage backend for locks.
///
/// Any future that a backend returns may be dropped at any time, in which case the outcome of the
/// request is unknown.
#[auto_impl::auto_impl(Arc)]
// The default methods name their parameters, so that `auto_impl` can forward them.
#[allow(
    unused_variables,
    reason = "the default methods document their parameters by name"
)]
pub trait Backend: fmt::Debug + Send + Sync + 'static {
    /// Connects to the server from the current Tokio runtime.
    ///
    /// This is called on both the caller's runtime and the watchdog's runtime.
    fn prepare(&self) -> Reply<'_, ()>;

    /// Returns a number that identifies the server that stores `key`.
    ///
    /// Each server receives its own batches, so that a slow server doesn't delay the others.
    fn place(&self, key: &str) -> usize {
        0
    }

    /// Returns whether distlock may reuse the same [`Entry::value`] when it retries a failed
    /// acquisition.
    ///
    /// If this returns `false`, distlock also assumes that the backend can't queue waiters.
    fn reuses_values(&self) -> bool {
        true
    }

    /// Returns an explanation if the backend supports only exclusive locks.
    fn only_exclusive(&self) -> Option<&'static str> {
        Some("this backend only supports exclusive locks")
    }

    /// Does nothing.
    ///
    /// distlock never calls this method. It exists only for wrappers that forward it.
    fn passed_on(&self, entry: Entry<'_>) {}

    /// Returns a store that a lock manager can use instead of this backend.
    ///
    /// Only distlock's own backends implement this method.
    fn __store(&self) -> Option<Arc<dyn Store>> {
        None
    }

    /// Acquires the lock for `entry` if its key is free or already has the same value.
    ///
    /// The backend may set `route` before it sends the request.
    fn acquire<'a>(
        &'a self,
        entry: Entry<'a>,
        attempt: Attempt,
        route: RouteSlot<'a>,
    ) -> Reply<'a, Acquired>;

    /// Acquires the lock for `entry` if it is next in the queue.
    ///
    /// Otherwise, the entry stays in the queue for as long as the caller keeps calling this method
    /// at intervals of at most [`PATIENCE`].
    fn wait<'a>(&'a self, entry: Entry<'a>, route: RouteSlot<'a>) -> Reply<'a, Turn> {
        Box::pin(async move {
            Ok(match self.acquire(entry, Attempt::Repeated, route).await? {
                Acquired::Granted(fencing_token) => Turn::Come {
                    fencing_token,
                    others: true,
                },
                Acquired::Held { value, remaining } => Turn::Waits {
                    value,
                    remaining,
                    first: true,
                },
            })
        })
    }

    /// Reports the locks that are handed over to `waiter`, until the subscription fails.
    fn listen<'a>(
        &'a self,
        waiter: &'a str,
        listener: &'a dyn Listener,
    ) -> BoxFuture<'a, BackendError> {
        Box::pin(std::future::pending())
    }

    /// Returns whether `acquire_all` is atomic.
    ///
    /// If it isn't, each attempt needs a new `Entry::value` for every lock.
    fn acquires_all_at_once(&self) -> bool {
        false
    }

    /// Acquires the locks for all of the entries, or for none of them.
    fn acquire_all<'a>(
        &'a self,
        entries: &'a [Entry<'a>],
        route: RouteSlot<'a>,
    ) -> Reply<'a, AcquiredAll> {
        Box::pin(async move {
            for (index, entry) in entries.iter().enumerate() {
                if entry.fencing.is_some() {
                    return Err(BackendError::lasting(
                        "this backend doesn't support fencing tokens when acquiring multiple locks",
                    ));
                }
                let refused = match self.acquire(*entry, Attempt::Repeated, route).await {
                    Ok(Acquired::Granted(_)) => continue,
                    Ok(Acquired::Held { value, remaining }) => Ok(AcquiredAll::Held {
                        index,
                        value,
                        remaining,
                    }),
                    Err(error) => Err(error),
                };
                let taken = entries.get(..index).unwrap_or_default();
                let given_back = self
                    .release_all(taken)
                    .await
                    .into_iter()
                    .try_for_each(|released| released.map(drop));
                // If a release failed, its lock may still be held. Return an `unanswered` error, so
                // that the caller knows that the attempt may have left a lock behind.
                return given_back
                    .map_err(|error| BackendError::unanswered(error.to_string()))
                    .and(refused);
            }
            Ok(AcquiredAll::Granted(None))
        })
    }

    /// Returns a new fencing token if all entries are held.
    fn mint<'a>(&'a self, entries: &'a [Entry<'a>]) -> Reply<'a, Option<FencingToken>> {
        Box::pin(ready(Err(BackendError::lasting(
            "this backend can't issue fencing tokens for locks that are already held",
        ))))
    }

    /// Releases the lock for `entry` if it is held, and removes the entry from the queue.
    fn release<'a>(&'a self, entry: Entry<'a>) -> Reply<'a, Released>;

    /// Renews the lease of each entry that is held.
    ///
    /// The replies are in the same order as the entries.
    fn renew<'a>(&'a self, entries: &'a [Entry<'a>]) -> Replies<'a, Renewed>;

    /// Releases each entry.
    ///
    /// The replies are in the same order as the entries.
    fn release_all<'a>(&'a self, entries: &'a [Entry<'a>]) -> Replies<'a, Released>;
}

/// The connection over which an attempt was sent.
///
/// A release that is sent over the same connection can't overtake the attempt.
pub trait Route: Send + Sync {
    fn release<'a>(&'a self, entry: Entry<'a>) -> Reply<'a, Released>;
}

/// A receiver for the notifications from [`Backend::listen`].
pub trait Listener: Send + Sync {
    fn connected(&self);

    fn handed_over(&self, token: &str);
}

/// How long a waiting caller can go without polling before other callers skip it.
pub const PATIENCE: Duration = Duration::from_secs(1);
/// How long a caller has to claim a lock that has been handed over to it.
pub const CLAIM: Duration = Duration::from_secs(1);
/// How long a waiting caller can go without polling before it loses its place in the queue.
pub const FORGET: Duration = Duration::from_secs(10);

/// Indicates whether a lock has been requested before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attempt {
    First,
    Repeated,
}

/// The reply returned by [`Backend::acquire`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Acquired {
    Granted(Option<FencingToken>),
    Held { value: String, remaining: Duration },
}

/// The reply returned by [`Backend::acquire_all`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AcquiredAll {
    Granted(Option<FencingToken>),
    Held {
        index: usize,
        value: String,
        remaining: Duration,
    },
    Foreign {
        index: usize,
        found: String,
    },
}

/// The reply returned by [`Backend::wait`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Turn {
    Come {
        fencing_token: Option<FencingToken>,
        others: bool,
    },
    Waits {
        value: String,
        remaining: Duration,
        first: bool,
    },
}

/// The reply returned by [`Backend::renew`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewed {
    Extended,
    NotHeld,
}

/// The reply returned by [`Backend::release`].
///
/// `Left` means that the entry was waiting in the queue and didn't hold the lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Released {
    Freed,
    Left,
    NotHeld,
}
