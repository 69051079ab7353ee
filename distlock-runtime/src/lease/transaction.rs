use std::sync::atomic::{AtomicBool, Ordering, fence};

use super::Lease;

/// What a transaction of the function does with its locks. Nobody says when it ends, so this counts
/// until the end of the call.
#[derive(Default)]
pub(super) struct Transaction {
    /// Whether it may hold on to the locks, in the database that keeps them.
    holds: AtomicBool,
    /// Whether it saves the result of the call.
    saves: AtomicBool,
}

impl Lease {
    #[cfg(feature = "postgres")]
    pub(crate) fn hold_in_transaction(&self) {
        self.0.transaction.holds.store(true, Ordering::Relaxed);
        // Who calls this looks at the lease next, and the end of a call ends the lease before it
        // looks here. One of them sees the other.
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
