//! Records that a function has used its locks in its own PostgreSQL transaction.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use super::Lease;
use crate::base::sync::Mutex;
use crate::base::sync::atomic::{AtomicBool, Ordering, fence};
use crate::store::reuse::Keeper;

/// The flags that the function's transaction sets. distlock isn't told when the transaction ends,
/// so the flags stay set until the call finishes.
#[derive(Default)]
pub(super) struct Transaction {
    /// Whether the transaction may still be holding the locks in the database. Such locks aren't
    /// handed over.
    holds: AtomicBool,
    /// Whether the transaction saves the call's result, so that the release doesn't have to.
    saves: AtomicBool,
    details: OnceLock<Box<Mutex<Holds>>>,
}

/// What is known about the transactions that hold the locks of a root lease.
#[derive(Default)]
#[cfg_attr(not(feature = "postgres"), allow(dead_code))]
pub(crate) struct Holds {
    /// Whether the call has reused locks that a transaction was already holding.
    pub(crate) is_reused: bool,
    /// Whether the call has used `hold_parameter` or `save_parameter`, which can't check keepers.
    pub(crate) is_bare: bool,
    /// The transactions that were holding a reused exclusive lock.
    pub(crate) keepers: Vec<Keeper>,
    /// The group of each key that a nested call has held, by the key's index. See
    /// `manager/transaction/turns.rs`.
    pub(crate) groups: BTreeMap<usize, usize>,
}

impl Lease {
    /// Records that a transaction holds this lease's locks, and returns whether the lease is still
    /// valid. If it isn't, the transaction must not use the locks' tokens.
    #[cfg(feature = "postgres")]
    pub(crate) fn hold_in_transaction(&self) -> bool {
        for lease in self.roots().into_iter().chain([self]) {
            lease.0.transaction.holds.store(true, Ordering::Relaxed);
        }

        // Pairs with the fence in `is_held_in_transaction`. The transaction sets this flag and then
        // checks the lease, while the call ends the lease and then reads the flag. At least one of
        // them therefore sees the other's write.
        fence(Ordering::SeqCst);
        self.check().is_ok()
    }

    pub(crate) fn is_held_in_transaction(&self) -> bool {
        fence(Ordering::SeqCst);
        self.0.transaction.holds.load(Ordering::Relaxed)
    }

    /// Runs `change` under the mutex of this lease's [`Holds`].
    pub(crate) fn with_holds<T>(&self, change: impl FnOnce(&mut Holds) -> T) -> T {
        let create = || Box::new(Mutex::new(Holds::default()));
        change(&mut self.0.transaction.details.get_or_init(create).lock())
    }

    pub(crate) fn set_saved_in_transaction(&self, is_saved: bool) {
        self.0.transaction.saves.store(is_saved, Ordering::Relaxed);
    }

    pub(crate) fn is_saved_in_transaction(&self) -> bool {
        self.0.transaction.saves.load(Ordering::Relaxed)
    }
}
