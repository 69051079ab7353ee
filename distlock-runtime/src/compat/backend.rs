//! The trait `Backend` and its types. Programs depend on each signature and default in this module.
//!
//! A `Backend` runs through an adapter, with these limits:
//!
//! - It saves no results.
//! - `migrate` does nothing. If your `Backend` wraps the result of `LockManager::backend`, call
//!   `migrate` on that lock manager.
//! - A single lock always goes to `release`, never to `release_all`. Nothing calls `passed_on`.
//! - An `interrupted` attempt is repeated at once only if its values can be reused. Otherwise it
//!   counts against `retry`.
//! - The built-in backends ignore the fields of `Fencing`, and always reserve 16 tokens.
//! - The result of `LockManager::backend` names a holder without its token. Its `listen` reports
//!   only releases that go through it.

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

/// The future of a batch, with an answer for each entry.
pub(super) type Replies<'a, T> = BoxFuture<'a, Vec<Result<T, BackendError>>>;

/// The slot in which a backend stores the connection of an attempt.
pub(super) type RouteSlot<'a> = &'a mut Option<Arc<dyn Route>>;

/// Keeps locks. Any of its futures may be dropped at any time, and the outcome is then unknown.
#[auto_impl::auto_impl(Arc)]
// The default methods name their parameters, so that `auto_impl` can forward them.
#[allow(
    unused_variables,
    reason = "the default methods document their parameters by name"
)]
pub trait Backend: fmt::Debug + Send + Sync + 'static {
    /// Connects the running Tokio runtime: the caller's, and the watchdog's.
    fn prepare(&self) -> Reply<'_, ()>;

    /// Returns the number of the server that has `key`. Each server gets its own batches, so that a
    /// slow one delays no other.
    fn place(&self, key: &str) -> usize {
        0
    }

    /// Returns whether a failed attempt may be repeated with the same value. If not, the backend
    /// has no queue either.
    fn reuses_values(&self) -> bool {
        true
    }

    /// Returns the reason if the backend has only exclusive locks.
    fn only_exclusive(&self) -> Option<&'static str> {
        Some("this backend has none but exclusive locks")
    }

    /// Does nothing, and distlock doesn't call it. It exists for wrappers that forward it.
    fn passed_on(&self, entry: Entry<'_>) {}

    /// Returns the store that a lock manager can use in place of this backend. Only distlock
    /// implements this.
    fn __store(&self) -> Option<Arc<dyn Store>> {
        None
    }

    /// Sets `entry` if its key is free, or has the same value. The backend may fill in `route`
    /// before it sends the request.
    fn acquire<'a>(
        &'a self,
        entry: Entry<'a>,
        attempt: Attempt,
        route: RouteSlot<'a>,
    ) -> Reply<'a, Acquired>;

    /// Sets `entry` if it is next. Otherwise it stays in the queue, as long as this is repeated
    /// within [`PATIENCE`].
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

    /// Returns whether `acquire_all` is atomic. If not, each attempt needs new values.
    fn acquires_all_at_once(&self) -> bool {
        false
    }

    /// Sets all entries, or none.
    fn acquire_all<'a>(
        &'a self,
        entries: &'a [Entry<'a>],
        route: RouteSlot<'a>,
    ) -> Reply<'a, AcquiredAll> {
        Box::pin(async move {
            for (index, entry) in entries.iter().enumerate() {
                if entry.fencing.is_some() {
                    return Err(BackendError::lasting(
                        "the backend has no fencing tokens for several locks",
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
                // After any failed release, a lock may still be held.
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
            "the backend has no fencing tokens for locks that are held",
        ))))
    }

    /// Deletes `entry` if it is held, and removes it from the queue.
    fn release<'a>(&'a self, entry: Entry<'a>) -> Reply<'a, Released>;

    /// Restarts the lease of each entry that is held. The answers are in the order of the entries.
    fn renew<'a>(&'a self, entries: &'a [Entry<'a>]) -> Replies<'a, Renewed>;

    /// Releases each entry. The answers are in the order of the entries.
    fn release_all<'a>(&'a self, entries: &'a [Entry<'a>]) -> Replies<'a, Released>;
}

/// The connection of an attempt. A release over it can't overtake that attempt.
pub trait Route: Send + Sync {
    fn release<'a>(&'a self, entry: Entry<'a>) -> Reply<'a, Released>;
}

/// Receives the notifications of [`Backend::listen`].
pub trait Listener: Send + Sync {
    fn connected(&self);

    fn handed_over(&self, token: &str);
}

/// How long a waiting caller may be silent before others skip it.
pub const PATIENCE: Duration = Duration::from_secs(1);
/// How long a caller has to claim a lock that was handed over.
pub const CLAIM: Duration = Duration::from_secs(1);
/// How long a waiting caller may be silent before it loses its place.
pub const FORGET: Duration = Duration::from_secs(10);

/// Tells whether a lock was requested before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attempt {
    First,
    Repeated,
}

/// The reply of [`Backend::acquire`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Acquired {
    Granted(Option<FencingToken>),
    Held { value: String, remaining: Duration },
}

/// The reply of [`Backend::acquire_all`].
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

/// The reply of [`Backend::wait`].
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

/// The reply of [`Backend::renew`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewed {
    Extended,
    NotHeld,
}

/// The reply of [`Backend::release`]. `Left` means that the entry was only in the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Released {
    Freed,
    Left,
    NotHeld,
}
