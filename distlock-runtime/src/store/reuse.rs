//! The requests that grant a lock while a PostgreSQL transaction still holds it.

use std::fmt;
use std::time::Duration;

use super::{Grant, Lock, Reply};

/// A store whose locks can stay with a transaction after they have been released.
pub(crate) trait Reuse: fmt::Debug + Send + Sync {
    /// Grants all of `locks` ahead of any waiters, if each was released by its token in `earlier`,
    /// and a transaction still holds it. Otherwise, changes nothing and returns `None`.
    fn reuse<'a>(
        &'a self,
        locks: &'a [Lock<'a>],
        earlier: &'a [&'a str],
    ) -> Reply<'a, Option<Reused>>;

    /// Returns whether any of `keepers` has committed.
    fn has_committed<'a>(&'a self, keepers: &'a [Keeper], timeout: Duration) -> Reply<'a, bool>;
}

/// A successful reply to [`Reuse::reuse`].
#[cfg_attr(not(feature = "postgres"), allow(dead_code))]
pub(crate) struct Reused {
    pub(crate) grant: Grant,
    /// Empty for a reader.
    pub(crate) keepers: Vec<Keeper>,
}

/// A transaction that was holding an exclusive lock when the store granted that lock again.
#[derive(Clone)]
#[cfg_attr(not(feature = "postgres"), allow(dead_code))]
pub(crate) struct Keeper {
    /// The ID of the transaction, or of its subtransaction if it used a savepoint.
    pub(crate) id: i64,
    /// One of the keys that the transaction was holding.
    pub(crate) key: String,
}
