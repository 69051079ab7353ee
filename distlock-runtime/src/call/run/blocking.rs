//! Runs calls from synchronous code. The caller's thread polls the same future that an async call
//! uses, and parks between polls.
//!
//! Tokio's `block_on` would panic inside a runtime, and the caller's runtime can't drive I/O while
//! its only thread is parked here. Sockets and timers therefore belong to an I/O thread that the
//! lock manager owns. This thread is separate from the watchdog's thread, because renewals must not
//! be queued behind calls.
//!
//! In debug builds, each nested blocking call uses about 50 KB of stack.

use std::future::poll_fn;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::Context;

use tokio::runtime::Handle;
use tokio::task::unconstrained;

use super::Function;
use super::lifecycle::{Body, Ended, Prepared, release, report_loss, with_steps};
use crate::base::erased::boxed;
use crate::base::task::{IoThread, park_on};
use crate::call::acquire::acquire;
use crate::call::acquire::claim::NoLock;
use crate::call::engine::Engine;
use crate::call::outcome::Fallback;
use crate::call::release::guard::LockGuard;
use crate::request::Acquisition;
use crate::types::error::invalid;
use crate::{Lease, LockError, LostReason};

/// Runs `body` under a lock on the current thread.
///
/// The application's code runs in the context of the caller's runtime, if there is one, and never
/// in the context of distlock's runtime.
pub(crate) fn run_blocking<F: Future, G>(
    prepared: Result<Prepared, LockError>,
    body: F,
    fallback: Fallback<F::Output, G>,
) -> F::Output {
    let mut function = pin!(Function::new(body, fallback));
    let ended = run_to_end(prepared, function.as_mut());
    function
        .output(ended)
        .unwrap_or_else(|| unreachable!("a call can't finish more than once"))
}

/// Drives the call's lifecycle on the current thread. This function isn't generic, so it is
/// compiled only once.
fn run_to_end(prepared: Result<Prepared, LockError>, mut body: Pin<&mut dyn Body>) -> Ended {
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
            // Give the watchdog time to release the lock before resuming the panic, which could
            // terminate the process.
            let _ = engine
                .block_on(engine.wait_for(engine.defaults.command_timeout, engine.tokens().idle()));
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

/// Releases the lock. If the I/O thread is unavailable, this drops the guard so that the watchdog
/// releases the lock instead, and only reports a loss that is already known.
async fn release_with_io(guard: LockGuard) -> Result<(), LockError> {
    let (engine, lease) = (guard.engine().clone(), guard.lease().clone());
    match (engine.with_io(release(guard)).await, lease.check()) {
        (Ok(released), _) => released,
        (Err(_), Ok(()) | Err(LostReason::Released)) => Ok(()),
        (Err(_), Err(reason)) => report_loss(&lease, reason),
    }
}

impl Engine {
    /// Blocks the current thread until one of the lock manager's own futures completes.
    pub(crate) fn block_on<F: Future + Send>(&self, future: F) -> Result<F::Output, LockError> {
        park_on(self.with_io(future))
    }

    /// Polls `future` in the context of the I/O thread's runtime, so that its sockets and timers
    /// are registered there.
    ///
    /// If the I/O thread is unavailable, the future is dropped without being polled.
    pub(in crate::call) async fn with_io<F: Future + Send>(
        &self,
        future: F,
    ) -> Result<F::Output, LockError> {
        let runtime = self.blocking_runtime()?;
        // Opt out of Tokio's cooperative budget, which would otherwise run out. The budget is only
        // refilled when a task yields to the scheduler, and a blocking call never yields.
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

        // Fail if we were called from a thread-local's destructor, where `Handle::enter` would
        // panic.
        if Handle::try_current().is_err_and(|error| error.is_thread_local_destroyed()) {
            let reason = "a blocking call can't be made from the destructor of a thread-local \
                          value; make the call before the thread starts to exit";
            return Err(invalid("blocking", reason));
        }

        if let Some(thread) = self.blocking_thread.get() {
            return Ok(&thread.runtime);
        }

        let thread = IoThread::start("distlock-io")
            .map_err(|error| LockError::no_thread("blocking calls", &error))?;
        // If another caller started a thread in the meantime, our thread is dropped and exits.
        Ok(&self.blocking_thread.get_or_init(|| thread).runtime)
    }
}

/// A guard that holds a lock in synchronous code.
///
/// Dropping the guard blocks until the store confirms the release, so the lock is released even if
/// your program exits immediately afterwards.
///
/// A guard can't stop your code if the lock is lost, so call [`ensure_held`](Lease::ensure_held)
/// before each step that can't be undone.
///
/// See [`LockRequest::acquire_blocking`](crate::LockRequest::acquire_blocking) for an example.
#[derive(Debug)]
#[must_use = "the lock is released as soon as its guard is dropped, even by `let _ =`; use `let _guard =`"]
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

    /// Returns the lease, which you can use to check whether the lock is still held.
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Releases the lock, returning an error if the lock was lost or the release fails.
    ///
    /// Dropping the guard releases the lock in the same way, but ignores errors. This method blocks
    /// for no longer than the command timeout.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`LockGuard::release`].
    #[doc(alias("unlock"))]
    pub fn release(mut self) -> Result<(), LockError> {
        self.release_now()
    }

    /// Keeps the lock held for `duration` without this process, and returns a ticket that resumes it.
    ///
    /// This is the blocking version of [`LockGuard::suspend`].
    ///
    /// # Errors
    ///
    /// Returns the same errors as `LockGuard::suspend`.
    #[cfg(feature = "idempotent")]
    pub fn suspend(mut self, duration: std::time::Duration) -> Result<crate::Ticket, LockError> {
        let released = || self.lease.lost_error(LostReason::Released);
        let guard = self.guard.take().ok_or_else(released)?;
        guard.engine().clone().block_on(guard.suspend(duration))?
    }

    fn release_now(&mut self) -> Result<(), LockError> {
        self.guard.take().map_or(Ok(()), |guard| {
            guard.engine().clone().block_on(guard.release())?
        })
    }
}

impl Drop for BlockingGuard {
    fn drop(&mut self) {
        // Ignore the error, because a lost lock or a failed release has already been logged.
        let _ = self.release_now();
    }
}
