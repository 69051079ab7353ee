//! Calls from synchronous code. The caller's thread polls the same future as an async call, and
//! parks in between.
//!
//! Tokio's `block_on` would panic inside a runtime, and the caller's runtime can't drive I/O while
//! its only thread is parked here. So sockets and timers belong to a thread of the lock manager.
//! This I/O thread isn't the watchdog's thread, because renewals must not queue behind calls.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::{Pin, pin};
use std::sync::{Arc, Condvar};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::task::unconstrained;

use super::Function;
use super::lifecycle::{Body, Ending, Prepared, release, with_steps};
use crate::base::erased::boxed;
use crate::base::sync::Mutex;
use crate::base::task::IoThread;
use crate::call::acquire::acquire;
use crate::call::acquire::claim::NoLock;
use crate::call::engine::Engine;
use crate::call::outcome::Fallback;
use crate::call::release::guard::LockGuard;
use crate::request::Acquisition;
use crate::types::error::invalid;
use crate::{Lease, LockError};

/// The longest time between two polls. Inside a task, a custom store's `yield_now` leaves its
/// wake-up to the scheduler, which is blocked here. So that wake-up never comes.
const MAX_PARK: Duration = Duration::from_millis(250);

/// Runs `body` under a lock, on this thread. The application's code sees the caller's runtime, if
/// there is one, and never ours.
pub(crate) fn run_blocking<F: Future, G>(
    prepared: Result<Prepared, LockError>,
    body: F,
    fallback: Fallback<F::Output, G>,
) -> F::Output {
    let mut function = pin!(Function::new(body, fallback));
    let ended = run_to_end(prepared, function.as_mut());
    function
        .output(ended)
        .unwrap_or_else(|| unreachable!("a call ends once"))
}

/// Drives the call's lifecycle on this thread. Not generic, so it is compiled once.
fn run_to_end(prepared: Result<Prepared, LockError>, mut body: Pin<&mut dyn Body>) -> Ending {
    let engine = prepared
        .as_ref()
        .ok()
        .map(|prepared| prepared.engine.clone());
    let call = || {
        let mut lifecycle = pin!(with_steps(|| prepared, acquire_with_io, release_with_io));
        park_on(poll_fn(|cx| lifecycle.as_mut().poll(body.as_mut(), cx)))
    };

    catch_unwind(AssertUnwindSafe(call)).unwrap_or_else(|panic| {
        if let Some(engine) = engine {
            // The panic may end the process before the watchdog has released the lock.
            let _ = engine
                .block_on(engine.wait_for(engine.defaults.command_timeout, engine.watchdog.idle()));
        }
        resume_unwind(panic)
    })
}

async fn acquire_with_io(
    engine: Arc<Engine>,
    acquisition: Acquisition,
) -> Result<LockGuard, NoLock> {
    engine.with_io(acquire(engine.clone(), acquisition)).await?
}

/// Releases the lock. If the I/O thread is unavailable, the guard is dropped, and the watchdog
/// releases the lock.
async fn release_with_io(guard: LockGuard) -> Result<(), LockError> {
    let engine = guard.engine().clone();
    engine.with_io(release(guard)).await.unwrap_or(Ok(()))
}

impl Engine {
    /// Blocks this thread until one of the lock manager's own futures has completed.
    pub(crate) fn block_on<F: Future + Send>(&self, future: F) -> Result<F::Output, LockError> {
        park_on(self.with_io(future))
    }

    /// Polls `future` inside the runtime context of the I/O thread, so that its sockets and timers
    /// register there. If that thread is unavailable, the future is dropped without a poll.
    pub(in crate::call) async fn with_io<F: Future + Send>(
        &self,
        future: F,
    ) -> Result<F::Output, LockError> {
        let runtime = self.blocking_runtime()?;
        // Inside a task, Tokio's cooperative budget would run out. Only a return to the scheduler
        // refills it.
        let mut future = pin!(unconstrained(boxed(future)));
        let poll = |cx: &mut Context<'_>| {
            let _entered = runtime.enter();
            future.as_mut().poll(cx)
        };
        Ok(poll_fn(poll).await)
    }

    /// Returns the runtime of the I/O thread, and starts the thread on first use.
    fn blocking_runtime(&self) -> Result<&Handle, LockError> {
        self.watchdog.ensure_not_forked()?;

        // In the destructor of a thread-local, `enter` would panic.
        if Handle::try_current().is_err_and(|error| error.is_thread_local_destroyed()) {
            let reason = "a call can't begin in the destructor of a thread-local value; \
                          make it before the thread ends";
            return Err(invalid("blocking", reason));
        }

        if let Some(thread) = self.blocking_thread.get() {
            return Ok(&thread.runtime);
        }

        let thread = IoThread::start("distlock-io")
            .map_err(|error| LockError::no_thread("blocking calls", &error))?;
        // If another caller has started a thread meanwhile, this one is dropped, and ends.
        Ok(&self.blocking_thread.get_or_init(|| thread).runtime)
    }
}

/// Polls a future to completion, and parks the thread in between.
fn park_on<F: Future>(future: F) -> F::Output {
    let mut future = pin!(future);
    let parker = Arc::new(Parker::default());
    let waker = Waker::from(parker.clone());

    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => parker.park(),
        }
    }
}

/// A waker that blocks a thread on a condition variable. `thread::park` would consume an `unpark`
/// that is meant for the application's code.
#[derive(Default)]
struct Parker {
    is_woken: Mutex<bool>,
    changed: Condvar,
}

impl Parker {
    fn park(&self) {
        let woken = self
            .changed
            .wait_timeout_while(self.is_woken.lock(), MAX_PARK, |is_woken| !*is_woken);
        if let Ok((mut is_woken, _)) = woken {
            *is_woken = false;
        }
    }
}

impl Wake for Parker {
    fn wake(self: Arc<Self>) {
        *self.is_woken.lock() = true;
        self.changed.notify_one();
    }
}

/// Holds a lock in synchronous code. Dropping it blocks until the store has confirmed the release,
/// so a program that ends next leaves no lock.
///
/// [`LockRequest::acquire_blocking`](crate::LockRequest::acquire_blocking) has an example. A guard
/// can't stop your code when the lock is lost, so call [`ensure_held`](Lease::ensure_held) before
/// each step that can't be undone.
#[derive(Debug)]
#[must_use = "the lock is released as soon as its guard is dropped"]
pub struct BlockingGuard {
    lease: Lease,
    guard: Option<LockGuard>,
}

impl BlockingGuard {
    pub(crate) fn new(guard: LockGuard) -> BlockingGuard {
        BlockingGuard {
            lease: guard.lease().clone(),
            guard: Some(guard),
        }
    }

    /// Returns the lease, which knows whether the lock is still held.
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Frees the lock as a drop does, and tells how that went. This blocks for the command timeout
    /// at most.
    ///
    /// # Errors
    ///
    /// The same as for [`LockGuard::release`].
    #[doc(alias("unlock"))]
    pub fn release(mut self) -> Result<(), LockError> {
        self.release_now()
    }

    fn release_now(&mut self) -> Result<(), LockError> {
        self.guard.take().map_or(Ok(()), |guard| {
            guard.engine().clone().block_on(guard.release())?
        })
    }
}

impl Drop for BlockingGuard {
    fn drop(&mut self) {
        // A loss or a failed release is in the log already.
        let _ = self.release_now();
    }
}
