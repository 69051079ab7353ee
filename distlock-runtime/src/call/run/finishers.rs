//! Tracks the enclosing futures that would run the current code to completion if their caller were
//! cancelled.
//!
//! Such a future is called a *finisher*. It can be a call with `on_drop = finish`, a
//! `finish_on_drop` future, or work that has no caller, such as a job. A thread-local stack holds
//! the [`Started`] of each finisher that is currently being polled. A spawned task is polled
//! directly by the runtime, so it doesn't see its parent's finishers.

use std::cell::RefCell;
use std::mem::DropGuard;

use super::started::Started;

thread_local! {
    /// The finishers that are being polled on this thread, from the outermost to the innermost.
    static FINISHERS: RefCell<Vec<Started>> = const { RefCell::new(Vec::new()) };
}

/// Polls a finisher once. Its state, `started`, is on the thread-local stack during the poll.
pub(crate) fn poll_in<T>(started: &Started, poll: impl FnOnce() -> T) -> T {
    let _entered = enter(started.clone());
    poll()
}

/// Calls `look` with the finishers that enclose the calling code. Returns the default value if the
/// thread is exiting.
pub(in crate::call) fn around_caller<T: Default>(look: impl FnOnce(&[Started]) -> T) -> T {
    FINISHERS
        .try_with(|finishers| look(&finishers.borrow()))
        .unwrap_or_default()
}

/// Adds an entry to the stack, and returns a guard that removes it, including during a panic.
fn enter(started: Started) -> impl Sized {
    // This fails only if the thread is exiting.
    let _ = FINISHERS.try_with(|finishers| finishers.borrow_mut().push(started));
    DropGuard::new((), |()| _ = FINISHERS.try_with(|it| it.borrow_mut().pop()))
}
