//! Tracks the futures around the calling code that would finish it if their caller left.
//!
//! A thread-local stack has the [`Started`] of each *finisher* that is being polled: a call with
//! `on_drop = finish`, a future of `finish_on_drop`, or work that has no caller, such as a job. A
//! spawned task is polled by the runtime, so it finds none of those of its parent.

use std::cell::RefCell;

use super::started::Started;

thread_local! {
    /// The finishers that are being polled on this thread, from the outermost to the innermost.
    static FINISHERS: RefCell<Vec<Started>> = const { RefCell::new(Vec::new()) };
}

/// Makes one poll of the finisher that has this state.
pub(crate) fn poll_in<T>(started: &Started, poll: impl FnOnce() -> T) -> T {
    let _entered = Entered::push(started.clone());
    poll()
}

/// Calls `look` with the finishers around the calling code. Returns the default while the thread
/// exits.
pub(in crate::call) fn around_caller<T: Default>(look: impl FnOnce(&[Started]) -> T) -> T {
    FINISHERS
        .try_with(|finishers| look(&finishers.borrow()))
        .unwrap_or_default()
}

/// An entry on the stack. It is removed when this is dropped, also by a panic.
struct Entered(());

impl Entered {
    fn push(started: Started) -> Entered {
        // This fails only while the thread exits.
        let _ = FINISHERS.try_with(|finishers| finishers.borrow_mut().push(started));
        Entered(())
    }
}

impl Drop for Entered {
    fn drop(&mut self) {
        let _ = FINISHERS.try_with(|finishers| finishers.borrow_mut().pop());
    }
}
