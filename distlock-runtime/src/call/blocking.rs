//! Calls from synchronous code. The caller's thread polls the same future as an async call, and parks in between.
//!
//! Tokio's `block_on` would panic inside a runtime, and the caller's runtime can't drive I/O while its only thread is parked here. So sockets
//! and timers belong to a thread of the lock manager. That isn't the watchdog's, whose renewals must not queue behind calls.

use std::cell::Cell;
use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};

use tokio::runtime::Handle;
use tokio::task::unconstrained;

use super::engine::Engine;
use super::guard::LockGuard;
use super::outcome::Fallback;
use super::run::{Prepared, run};
use crate::task::IoThread;
use crate::{Lease, LockError};

/// Runs `body` under a lock, on this thread. The body sees the caller's runtime, if there is one, and never ours.
pub(crate) fn run_blocking<F: Future, G>(
    prepared: Result<Prepared, LockError>,
    body: F,
    settle: Fallback<F::Output, G>,
) -> F::Output {
    let started = prepared.and_then(|prepared| Ok((prepared.engine.blocking_runtime()?.clone(), prepared)));
    let (runtime, prepared) = match started {
        Ok(started) => started,
        Err(error) => return settle.not_run(error),
    };
    let engine = prepared.engine.clone();
    let entered = Cell::new(Some(runtime.enter()));
    let outside = async {
        let mut body = pin!(body);
        drop(entered.take());
        let returned = poll_fn(|cx| body.as_mut().poll(cx)).await;
        entered.set(Some(runtime.enter()));
        returned
    };
    catch_unwind(AssertUnwindSafe(|| park_on(run(|| Ok(prepared), outside, settle)))).unwrap_or_else(|panic| {
        // The panic may end the process before the watchdog has released the lock.
        park_on(engine.wait_for(engine.defaults.command_timeout, engine.watchdog.settled()));
        resume_unwind(panic)
    })
}

impl Engine {
    /// Blocks this thread until a future of this lock manager has ended.
    pub(crate) fn block_on<F: Future>(&self, future: F) -> Result<F::Output, LockError> {
        // In the destructor of a thread-local, `enter` may panic. The future is dropped then, and the watchdog cleans up.
        if Handle::try_current().is_err_and(|error| error.is_thread_local_destroyed()) {
            return Err(LockError::ShuttingDown);
        }
        let _entered = self.blocking_runtime()?.enter();
        Ok(park_on(future))
    }

    fn blocking_runtime(&self) -> Result<&Handle, LockError> {
        self.watchdog.ensure_not_forked()?;
        if let Some(thread) = self.blocking_thread.get() {
            return Ok(&thread.runtime);
        }
        let thread = IoThread::start("distlock-io").map_err(|error| LockError::no_thread("blocking calls", &error))?;
        Ok(&self.blocking_thread.get_or_init(|| thread).runtime)
    }
}

fn park_on<F: Future>(future: F) -> F::Output {
    // Inside a task, Tokio's budget would run out, and only a return to its scheduler refills it.
    let mut future = pin!(unconstrained(future));
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => thread::park(),
        }
    }
}

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Holds a lock in synchronous code. Dropping it blocks until the store has confirmed the release, so a program that ends next leaves no lock.
///
/// [`LockRequest::acquire_blocking`](crate::LockRequest::acquire_blocking) has an example. A guard can't stop your code when the lock is lost, so
/// call [`ensure_held`](Lease::ensure_held) before each step that can't be undone.
#[derive(Debug)]
#[must_use = "the lock is released as soon as its guard is dropped"]
pub struct BlockingGuard {
    lease: Lease,
    guard: Option<LockGuard>,
}

impl BlockingGuard {
    pub(crate) fn new(guard: LockGuard) -> BlockingGuard {
        BlockingGuard { lease: guard.lease().clone(), guard: Some(guard) }
    }

    /// Returns the lease, which knows whether the lock is still held.
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Frees the lock as a drop does, and tells how that went. This blocks for the command timeout at most.
    ///
    /// # Errors
    ///
    /// Those of [`LockGuard::release`].
    pub fn release(mut self) -> Result<(), LockError> {
        self.free()
    }

    fn free(&mut self) -> Result<(), LockError> {
        self.guard.take().map_or(Ok(()), |guard| guard.engine().clone().block_on(guard.release())?)
    }
}

impl Drop for BlockingGuard {
    fn drop(&mut self) {
        // A loss or a failed release is in the log already.
        let _ = self.free();
    }
}
