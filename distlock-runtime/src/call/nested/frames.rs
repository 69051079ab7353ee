//! Tracks which locks the calling task holds, for reentrancy.
//!
//! A thread-local stack has one frame for each locked function that is being polled. A nested call
//! is polled by its outer function, so it finds that function's frame on the stack. A spawned task
//! is polled by the runtime instead, so it finds no frame and doesn't inherit the locks.
//!
//! A locked function may also run its own runtime, which polls other tasks while the function's
//! frame is still on the stack. Each frame therefore records a task ID and applies only to that
//! task.
//!
//! Synchronous code has no task of its own. If a `blocking` call needs a lock that another
//! `blocking` call holds on the same thread, we therefore assume that the new call is nested.

use std::cell::RefCell;
use std::future::poll_fn;
use std::mem::DropGuard;
use std::pin::Pin;

use tokio::task;

use crate::lease::{Lease, Retention};
use crate::store::LockMode;
use crate::types::key::Keys;
use crate::types::options::Origin;

thread_local! {
    /// The functions that are being polled on this thread, from the outermost to the innermost.
    static FRAMES: RefCell<Vec<Frame>> = const { RefCell::new(Vec::new()) };
}

/// A locked function that is being polled, and the task that polls it.
#[derive(Clone)]
struct Frame {
    lease: Lease,
    task: Option<task::Id>,
    /// Whether the frame polls a lower attribute's call, and not the function itself.
    is_upper: bool,
}

impl Frame {
    /// Returns the lease if it belongs to the calling task.
    fn own_lease(&self) -> Option<Lease> {
        (self.task == task::try_id()).then(|| self.lease.clone())
    }
}

/// Treats the calling task as the holder of `lease`, until the returned guard is dropped. `is_upper`
/// means that the frame's body is the call of a lower attribute.
pub(in crate::call) fn enter(lease: &Lease, is_upper: bool) -> impl Sized + use<> {
    let frame = Frame {
        lease: lease.clone(),
        task: task::try_id(),
        is_upper,
    };
    // This only fails while the thread is exiting, in which case no call is treated as nested.
    let _ = FRAMES.try_with(|frames| frames.borrow_mut().push(frame));

    // The frame is dropped after the borrow ends, because its destructor may run code that reads
    // the frames.
    DropGuard::new((), |()| _ = FRAMES.try_with(|all| all.borrow_mut().pop()))
}

/// A snapshot of a task's leases, for work that continues outside of that task.
pub(crate) struct HeldLocks(Vec<Lease>);

impl HeldLocks {
    /// Takes `leases` in order from the outermost to the innermost.
    #[cfg(feature = "idempotent")]
    pub(crate) fn new(leases: Vec<Lease>) -> HeldLocks {
        HeldLocks(leases)
    }

    pub(crate) fn of_this_task() -> HeldLocks {
        HeldLocks(leases())
    }

    /// Adds `lease` as the outermost lease, unless it is already present. An existing lease isn't
    /// moved, because the order matters: the innermost lease for a key takes precedence.
    pub(crate) fn add(&mut self, lease: &Lease) {
        if !self.0.iter().any(|known| known.is(lease)) {
            self.0.insert(0, lease.clone());
        }
    }

    /// Delays the release of each lock that is still held, and the end of each at-most-once attempt.
    pub(crate) fn retain(&self) -> Vec<Retention> {
        self.0.iter().filter_map(Lease::retain_for_work).collect()
    }

    /// Delays the release of the locks until `work` finishes, and lets calls in `work` reenter
    /// them. The delay takes effect immediately, before the returned future is polled.
    pub(crate) fn lend_to<F: Future + ?Sized>(
        mut self,
        work: Pin<Box<F>>,
    ) -> impl Future<Output = F::Output> {
        // Tuple fields are dropped in order, so the work is dropped before the locks are released.
        let mut lent = (work, self.retain());

        // Keep lost leases, so that a call for one of their keys fails instead of acquiring the
        // lock again. Also keep those whose attempt `work` retains, so that it can pass that on.
        self.0
            .retain(|lease| !lease.has_ended() || lease.retained_attempt().is_some());

        poll_fn(move |cx| {
            let (work, _retentions) = &mut lent;
            self.in_scope(|| work.as_mut().poll(cx))
        })
    }

    /// Lets calls in `work` reenter the locks.
    pub(crate) fn in_scope<T>(&self, work: impl FnOnce() -> T) -> T {
        let _polling: Vec<_> = self.0.iter().map(|lease| enter(lease, false)).collect();
        work()
    }
}

/// Returns whether this thread is polling a locked function.
pub(in crate::call) fn any() -> bool {
    read(|frames| !frames.is_empty())
}

/// Returns whether this thread is polling a job or a leader.
pub(in crate::call) fn in_background() -> bool {
    let is_background = |frame: &Frame| frame.lease.settings().origin != Origin::Application;
    read(|frames| frames.iter().any(is_background))
}

/// Returns whether the calling task is inside a function that has started, and holds a lock of
/// `engine`. A function hasn't started while one of its lower attributes is acquiring its lock.
pub(in crate::call) fn is_working(engine: u64) -> bool {
    read(|frames| {
        let started = frames.iter().rev().skip_while(|frame| frame.is_upper);
        let mut leases = started.filter_map(Frame::own_lease);
        leases.any(|lease| lease.request().engine == engine && lease.is_held())
    })
}

/// Returns the leases of the calling task, from the outermost to the innermost.
pub(crate) fn leases() -> Vec<Lease> {
    read(|frames| frames.iter().filter_map(Frame::own_lease).collect())
}

/// Calls `look` with this thread's frames. Returns the default value if the thread is exiting.
fn read<T: Default>(look: impl FnOnce(&[Frame]) -> T) -> T {
    FRAMES
        .try_with(|frames| look(&frames.borrow()))
        .unwrap_or_default()
}

/// Returns the innermost lease of the calling task that belongs to `engine` and passes `is_wanted`.
pub(in crate::call) fn find(engine: u64, is_wanted: impl Fn(&Lease) -> bool) -> Option<Lease> {
    let matches = |Frame { lease, task, .. }: &&Frame| {
        lease.request().engine == engine && *task == task::try_id() && is_wanted(lease)
    };
    read(|frames| {
        frames
            .iter()
            .rfind(matches)
            .map(|frame| frame.lease.clone())
    })
}

/// Returns the calling task's lease for `keys`, if that is the permit of a run of `recover`.
pub(in crate::call) fn find_lent(engine: u64, keys: &Keys) -> Option<Lease> {
    let has_keys = |lease: &Lease| keys.iter().all(|key| lease.has_key(key));
    find(engine, has_keys).filter(Lease::is_lent_to_recover)
}

/// # Get the current lease
impl Lease {
    /// Returns the lease of the innermost enclosing locked function or
    /// [`run`](crate::LockRequest::run) call.
    ///
    /// Returns `None` if the current task isn't inside such a function or call. A spawned task
    /// doesn't inherit the lease of the code that spawned it.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::{Lease, LockError, LockManager};
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), LockError> {
    /// let locks = LockManager::in_memory();
    /// let token = async {
    ///     Ok::<_, LockError>(Lease::current().and_then(|lease| lease.fencing_token()))
    /// };
    /// assert!(locks.lock("order:42").fencing_token(true).run(token).await?.is_some());
    /// assert!(Lease::current().is_none());
    /// # Ok(()) }
    /// ```
    pub fn current() -> Option<Lease> {
        read(|frames| frames.last()?.own_lease())
    }
}

/// Returns the locks that the calling task holds, from outermost to innermost and without
/// duplicates.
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

/// Returns the lease of the innermost function that is being polled.
#[cfg(test)]
pub(crate) fn innermost() -> Option<Lease> {
    FRAMES.with_borrow(|frames| frames.last().map(|frame| frame.lease.clone()))
}
