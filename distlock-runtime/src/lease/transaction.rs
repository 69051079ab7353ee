//! Records that a function has used its locks in its own PostgreSQL transaction.

use super::Lease;
use crate::base::sync::atomic::{AtomicBool, Ordering, fence};

/// The flags that the function's transaction sets. distlock isn't told when the transaction ends,
/// so the flags stay set until the call finishes.
#[derive(Default)]
pub(super) struct Transaction {
    /// Whether the transaction may still be holding the locks in the database. Such locks aren't
    /// handed over.
    holds: AtomicBool,
    /// Whether the transaction saves the call's result, so that the release doesn't have to.
    saves: AtomicBool,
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

    pub(crate) fn set_saved_in_transaction(&self, is_saved: bool) {
        self.0.transaction.saves.store(is_saved, Ordering::Relaxed);
    }

    pub(crate) fn is_saved_in_transaction(&self) -> bool {
        self.0.transaction.saves.load(Ordering::Relaxed)
    }
}
