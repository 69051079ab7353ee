//! Records that a function has used its locks in a PostgreSQL transaction of its own.

use std::sync::atomic::{AtomicBool, Ordering, fence};

use super::Lease;

/// The flags that the function's transaction sets. distlock doesn't learn when the transaction
/// ends, so they last until the call ends.
#[derive(Default)]
pub(super) struct Transaction {
    /// Whether the transaction may hold on to the locks in the database. Such a lock isn't handed
    /// over.
    holds: AtomicBool,
    /// Whether the transaction saves the call's result, so that the release needn't.
    saves: AtomicBool,
}

impl Lease {
    #[cfg(feature = "postgres")]
    pub(crate) fn hold_in_transaction(&self) {
        self.0.transaction.holds.store(true, Ordering::Relaxed);
        // Pairs with the fence below. The caller checks the lease next, and a call ends its lease
        // before it reads this flag. So at least one of them sees the other's write.
        fence(Ordering::SeqCst);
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
