//! Graceful shutdown of a lock manager.

use std::time::Duration;

use super::LockManager;
use crate::LockError;
use crate::base::clock::Time;

/// # Graceful shutdown
impl LockManager {
    /// Shuts down the lock manager, giving lock holders up to `deadline` to finish.
    ///
    /// Until the deadline, holders keep running, and can acquire and wait for other locks.
    /// [`Lease::stopping`](crate::Lease::stopping) notifies them of the shutdown. At the deadline,
    /// they are stopped with [`LostReason::Shutdown`](crate::LostReason::Shutdown), and all locks
    /// are released.
    ///
    /// All other calls, whether new or already waiting, fail with [`LockError::ShuttingDown`] as
    /// soon as the shutdown starts. This includes a function with several lock attributes that is
    /// still waiting for a lower attribute's lock, because none of its work has started.
    ///
    /// In the second half of `deadline`, a scheduled job's new at-most-once calls fail too, so that
    /// the deadline doesn't leave their keys in doubt. This doesn't apply to calls inside another
    /// locked function. A run that receives the error, or that its lease tells to stop, is repeated
    /// on another replica whatever it returns.
    ///
    /// In a server, drain the requests that you have already accepted first, because they may still
    /// need locks. See `docs/recipes/graceful-shutdown.md` for an example.
    ///
    /// The following are treated as holders:
    ///
    /// - A locked function, a future passed to [`run`](crate::LockRequest::run), or a
    ///   [leader](crate::LockRequest::lead). This includes a dropped call with `on_drop = finish`,
    ///   but not tasks that any of these spawn.
    /// - A request under `http::FinishLayer`, or any other future in `finish_on_drop`. It is a
    ///   holder from when a function that saves a result starts inside it, until the whole future
    ///   finishes.
    /// - A closure passed to [`Lease::spawn_blocking`](crate::Lease::spawn_blocking).
    /// - A task that requested a guard before the shutdown, until that guard is dropped. If you
    ///   move the guard to another task, that task can't acquire more locks.
    /// - A task that has called [`delay_shutdown`](Self::delay_shutdown).
    ///
    /// Some code can't be stopped at the deadline: `spawn_blocking` closures, code that holds a
    /// guard, code outside locked functions, and functions with `on_lost = finish`. This code keeps
    /// running, but its locks are still released.
    ///
    /// If the store is unreachable, this method returns at most three seconds after the deadline,
    /// and leaves the locks to expire.
    ///
    /// A lock with [`min_hold`](crate::LockRequest::min_hold) stays in the store until that time is
    /// up. This method doesn't wait for it.
    ///
    /// This method also waits up to 250 ms for expired records to be deleted, so call it even in a
    /// short-lived process.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the lock manager stays closed. Locks that are still held are
    /// released when their functions finish.
    #[doc(alias("close", "graceful_shutdown"))]
    pub async fn shutdown(&self, deadline: Duration) {
        self.engine.shutdown(deadline).await;
    }

    /// Shuts down the lock manager from synchronous code.
    ///
    /// This is the blocking version of [`shutdown`](Self::shutdown). At the deadline, a `blocking`
    /// function loses its lock but keeps running, because it can't be stopped.
    pub fn shutdown_blocking(&self, deadline: Duration) {
        // The error can be ignored. `block_on` fails if this lock manager has no thread for
        // blocking calls, in which case there are no blocking calls to wait for.
        let _ = self.engine.block_on(self.shutdown(deadline));
    }

    /// Waits until `time` has elapsed or the lock manager starts shutting down.
    ///
    /// Use this method to pause between the iterations of a loop that should exit on shutdown.
    ///
    /// # Errors
    ///
    /// Returns [`LockError::ShuttingDown`] as soon as a [shutdown](Self::shutdown) has started.
    ///
    /// # Cancel safety
    ///
    /// You can drop the future at any time.
    pub async fn sleep(&self, time: Duration) -> Result<(), LockError> {
        self.engine.watchdog.ensure_not_forked()?;
        let closing = self
            .engine
            .until(Time::after(time), self.engine.closing())
            .await?;
        match closing {
            Some(()) => Err(LockError::ShuttingDown),
            None => Ok(()),
        }
    }

    /// Makes a [shutdown](Self::shutdown) wait for the calling task until the returned value is
    /// dropped.
    ///
    /// The task is treated as a lock holder, so a shutdown waits for it up to the deadline, and
    /// lets it acquire locks. Call this method inside a locked function if its caller has more work
    /// to do after the function returns.
    #[must_use = "shutdown is only delayed until this value is dropped"]
    pub fn delay_shutdown(&self) -> impl Send + Sync + use<> {
        self.engine.delay_shutdown()
    }
}
