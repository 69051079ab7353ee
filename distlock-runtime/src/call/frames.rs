//! Which locks the calling task holds.
//!
//! That is known from the functions that are being polled: the outer function polls the nested call. If the function
//! has spawned a task, the runtime polls that. If a runtime inside of the function polls a task, that has another id.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;

use tokio::task;

use super::engine::Engine;
use crate::key::Key;
use crate::lease::{Lease, Retention};
#[cfg(feature = "test-util")]
use crate::store::LockMode;

thread_local! {
    /// The functions that are being polled on this thread, from the outermost to the innermost.
    static FRAMES: RefCell<Vec<Frame>> = const { RefCell::new(Vec::new()) };
}

#[derive(Clone)]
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
        Polling::of(engine.number, lease)
    }

    fn of(engine: u64, lease: &Lease) -> Polling {
        let frame = Frame { engine, lease: lease.clone(), task: task::try_id() };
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

/// The locks that a task held at some moment, for work that goes on outside of that task.
pub(crate) struct HeldLocks(Vec<Frame>);

impl HeldLocks {
    pub(crate) fn of_this_task() -> HeldLocks {
        let is_ours = |frame: &&Frame| frame.task == task::try_id();
        HeldLocks(
            FRAMES.try_with(|frames| frames.borrow().iter().filter(is_ours).cloned().collect()).unwrap_or_default(),
        )
    }

    /// Retains the locks that are still held, and forgets the others.
    pub(super) fn retain(&mut self) -> Vec<Retention> {
        let mut retentions = Vec::new();
        self.0.retain(|frame| frame.lease.is_held() && frame.lease.retain().map(|one| retentions.push(one)).is_some());
        retentions
    }

    /// Keeps the locks from now until `work` ends. Calls in `work` can reenter them.
    pub(crate) fn lend_to<F: Future>(mut self, work: Pin<Box<F>>) -> impl Future<Output = F::Output> {
        // One value, so that the work is dropped before the locks are released.
        let mut lent = (work, self.retain());
        poll_fn(move |cx| {
            let _polling: Vec<_> = self.0.iter().map(|frame| Polling::of(frame.engine, &frame.lease)).collect();
            let (work, _retentions) = &mut lent;
            work.as_mut().poll(cx)
        })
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
