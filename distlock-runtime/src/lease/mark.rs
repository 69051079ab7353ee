//! Ties the mark of an at-most-once call to its lease.
//!
//! A lease with a mark is extended only if the mark was written again, too. So the body can't have
//! run for longer than one ttl after the mark's last write, and a successor can tell from the
//! mark's age when the attempt was over.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::Lease;
use crate::LockError;
use crate::store::{Renewed, Reply};
use crate::sync::Mutex;

/// The interface of an at-most-once call for leases and guards. `call/at_most_once/attempt.rs`
/// implements it.
pub(crate) trait Mark: Send + Sync {
    /// Writes the mark again. Returns `Lost` if somebody else has replaced it.
    fn refresh(&self, timeout: Duration) -> Reply<'_, Renewed>;

    /// Keeps refreshing the mark for as long as the body runs, although its lease is lost.
    fn outlive_lease(self: Arc<Self>);

    /// Returns whether the body must not start.
    fn is_refused(&self) -> bool;

    /// Returns why the body must not start.
    fn take_refusal(&self) -> Option<LockError>;

    /// Records that the body has returned or was dropped.
    fn body_ended(&self, has_result: bool);

    /// Returns whether the mark has to be cleared or ended before the lock is released.
    fn is_open(&self) -> bool;

    /// Tries once to clear or end the mark.
    fn close(&self) -> Reply<'_, ()>;

    /// Closes the mark on the watchdog's runtime, and then drops `guard`.
    fn close_in_background(self: Arc<Self>, guard: Box<dyn Send>);
}

/// The marks that a lease renews: that of its own call, and those of nested calls.
pub(super) type Marks = Box<Mutex<Vec<Weak<dyn Mark>>>>;

impl Lease {
    /// Has each renewal of this lease refresh `mark`, for as long as the mark exists.
    #[cfg(feature = "idempotent")]
    pub(crate) fn add_mark(&self, mark: Weak<dyn Mark>) {
        let mut marks = self.0.marks.get_or_init(Marks::default).lock();
        marks.retain(|mark| mark.strong_count() > 0);
        marks.push(mark);
    }

    pub(super) fn marks(&self) -> Vec<Arc<dyn Mark>> {
        self.0
            .marks
            .get()
            .map(|marks| marks.lock().iter().filter_map(Weak::upgrade).collect())
            .unwrap_or_default()
    }
}
