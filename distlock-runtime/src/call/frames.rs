//! Which locks the calling task holds.
//!
//! That is known from the functions that are being polled: the outer function polls the nested call. If the function
//! has spawned a task, the runtime polls that. If a runtime inside of the function polls a task, that has another id.

use std::cell::RefCell;

use tokio::task;

use super::engine::Engine;
use crate::key::Key;
use crate::lease::Lease;
#[cfg(feature = "test-util")]
use crate::store::LockMode;

thread_local! {
    /// The functions that are being polled on this thread, from the outermost to the innermost.
    static FRAMES: RefCell<Vec<Frame>> = const { RefCell::new(Vec::new()) };
}

struct Frame {
    /// The number of the engine. A reference to it would be counted by all threads at every poll.
    engine: u64,
    lease: Lease,
    task: Option<task::Id>,
}

/// The calling task counts as the holder of a lock for as long as this exists.
pub(super) struct Polling(());

impl Polling {
    pub(super) fn begin(engine: &Engine, lease: &Lease) -> Polling {
        let frame = Frame { engine: engine.number, lease: lease.clone(), task: task::try_id() };
        // While a thread ends, nothing is nested.
        let _ = FRAMES.try_with(|frames| frames.borrow_mut().push(frame));
        Polling(())
    }
}

impl Drop for Polling {
    fn drop(&mut self) {
        // The borrow ends first: dropping the frame may run code that borrows the frames again.
        drop(FRAMES.try_with(|frames| frames.borrow_mut().pop()));
    }
}

/// The innermost lease of the calling task that has `key`.
pub(super) fn holder(engine: &Engine, key: &Key) -> Option<Lease> {
    let holds =
        |frame: &&Frame| frame.engine == engine.number && frame.task == task::try_id() && frame.lease.has_key(key);
    FRAMES.try_with(|frames| frames.borrow().iter().rfind(holds).map(|frame| frame.lease.clone())).ok().flatten()
}

/// The locks that the calling task holds, each once, from the outermost to the innermost.
#[cfg(feature = "test-util")]
pub(crate) fn held() -> Vec<(String, LockMode)> {
    let mut held: Vec<(String, LockMode)> = Vec::new();
    // While a thread ends, nothing is held.
    let _ = FRAMES.try_with(|frames| {
        let (task, frames) = (task::try_id(), frames.borrow());
        let leases = frames.iter().filter(|frame| frame.task == task).map(|frame| &frame.lease);
        for lease in leases.filter(|lease| lease.check().is_ok()) {
            for key in lease.keys() {
                if held.iter().all(|(known, _)| known != key) {
                    held.push((key.to_owned(), lease.request().terms.mode));
                }
            }
        }
    });
    held
}

/// The lease of the innermost function that is being polled.
#[cfg(test)]
pub(crate) fn innermost() -> Option<Lease> {
    FRAMES.with_borrow(|frames| frames.last().map(|frame| frame.lease.clone()))
}
