//! Which locks the calling task holds.
//!
//! That is known from the functions that are being polled: the outer function polls the nested
//! call. If the function has spawned a task, the runtime polls that. If a runtime inside of the
//! function polls a task, that has another id.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::Pin;

use tokio::task;

use crate::lease::{Lease, Retention};
use crate::store::LockMode;

thread_local! {
    /// The functions that are being polled on this thread, from the outermost to the innermost.
    static FRAMES: RefCell<Vec<Frame>> = const { RefCell::new(Vec::new()) };
}

#[derive(Clone)]
struct Frame {
    lease: Lease,
    task: Option<task::Id>,
}

impl Frame {
    /// Returns the lease if it belongs to the calling task.
    fn own_lease(&self) -> Option<Lease> {
        (self.task == task::try_id()).then(|| self.lease.clone())
    }
}

/// The calling task counts as the holder of a lock for as long as this exists.
pub(super) struct Polling(());

impl Polling {
    pub(super) fn begin(lease: &Lease) -> Polling {
        let frame = Frame {
            lease: lease.clone(),
            task: task::try_id(),
        };
        // While a thread ends, nothing is nested.
        let _ = FRAMES.try_with(|frames| frames.borrow_mut().push(frame));
        Polling(())
    }
}

impl Drop for Polling {
    fn drop(&mut self) {
        // The borrow ends first: dropping the frame may run code that borrows the frames again.
        let _ = FRAMES.try_with(|frames| frames.borrow_mut().pop());
    }
}

/// The locks that a task held at some moment, for work that goes on outside of that task.
pub(crate) struct HeldLocks(Vec<Lease>);

impl HeldLocks {
    pub(crate) fn of_this_task() -> HeldLocks {
        HeldLocks(leases())
    }

    /// A lease that is there keeps its position, because the innermost one of a key counts.
    pub(crate) fn add(&mut self, lease: &Lease) {
        if !self.0.iter().any(|known| known.is(lease)) {
            self.0.insert(0, lease.clone());
        }
    }

    pub(crate) fn retain(&self) -> Vec<Retention> {
        self.0
            .iter()
            .filter(|lease| lease.is_held())
            .filter_map(Lease::retain)
            .collect()
    }

    /// Keeps the locks from now until `work` ends. Calls in `work` can reenter them.
    pub(crate) fn lend_to<F: Future + ?Sized>(
        mut self,
        work: Pin<Box<F>>,
    ) -> impl Future<Output = F::Output> {
        // One value, so that the work is dropped before the locks are released.
        let mut lent = (work, self.retain());
        // A lost lease stays, so that a call for its key fails, and doesn't take the lock again.
        self.0.retain(|lease| !lease.has_ended());
        poll_fn(move |cx| {
            let (work, _retentions) = &mut lent;
            self.in_scope(|| work.as_mut().poll(cx))
        })
    }

    /// Lets calls in `work` reenter the locks.
    pub(crate) fn in_scope<T>(&self, work: impl FnOnce() -> T) -> T {
        let _polling: Vec<_> = self.0.iter().map(Polling::begin).collect();
        work()
    }
}

/// Whether this thread is inside a locked function.
pub(super) fn any() -> bool {
    read(|frames| !frames.is_empty())
}

/// The leases of the calling task, from the outermost to the innermost.
pub(super) fn leases() -> Vec<Lease> {
    read(|frames| frames.iter().filter_map(Frame::own_lease).collect())
}

/// While a thread ends, nothing is held, and this returns the default.
fn read<T: Default>(look: impl FnOnce(&[Frame]) -> T) -> T {
    FRAMES
        .try_with(|frames| look(&frames.borrow()))
        .unwrap_or_default()
}

/// The innermost lease of the calling task that belongs to this engine and `is_wanted`.
pub(super) fn find(engine: u64, is_wanted: impl Fn(&Lease) -> bool) -> Option<Lease> {
    let matches = |Frame { lease, task }: &&Frame| {
        lease.request().engine == engine && *task == task::try_id() && is_wanted(lease)
    };
    read(|frames| {
        frames
            .iter()
            .rfind(matches)
            .map(|frame| frame.lease.clone())
    })
}

impl Lease {
    /// Returns the lease of the innermost locked function or [`run`](crate::LockRequest::run) that
    /// calls this. Returns `None` outside of one, and in a task that it has spawned.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::{Lease, LockError, LockManager};
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), LockError> {
    /// let locks = LockManager::in_memory();
    /// let token = async { Ok::<_, LockError>(Lease::current().and_then(|lease| lease.fencing_token())) };
    /// assert!(locks.lock("order:42").fencing_token(true).run(token).await?.is_some());
    /// assert!(Lease::current().is_none());
    /// # Ok(()) }
    /// ```
    pub fn current() -> Option<Lease> {
        read(|frames| frames.last()?.own_lease())
    }
}

/// The locks that the calling task holds, each once, from the outermost to the innermost.
pub(crate) fn held() -> Vec<(String, LockMode)> {
    let mut held: Vec<(String, LockMode)> = Vec::new();
    for lease in leases().iter().filter(|lease| lease.check().is_ok()) {
        for key in lease.keys() {
            if held.iter().all(|(known, _)| known != key) {
                held.push((key.to_owned(), lease.settings().mode));
            }
        }
    }
    held
}

/// The lease of the innermost function that is being polled.
#[cfg(test)]
pub(crate) fn innermost() -> Option<Lease> {
    FRAMES.with_borrow(|frames| frames.last().map(|frame| frame.lease.clone()))
}
