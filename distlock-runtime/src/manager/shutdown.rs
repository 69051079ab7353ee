//! The graceful shutdown of a lock manager.

use std::time::Duration;

use super::LockManager;
use crate::LockError;
use crate::base::clock::Time;

/// # Graceful shutdown
impl LockManager {
    /// Ends the lock manager. Holders of its locks may go on for the time of `deadline`, and may
    /// take and wait for further locks. Then they are stopped with
    /// [`LostReason::Shutdown`](crate::LostReason::Shutdown), and all locks are freed.
    /// [`Lease::stopping`](crate::Lease::stopping) tells them of the shutdown. All other calls, new
    /// or waiting, fail at once with [`LockError::ShuttingDown`].
    ///
    /// In a server, let the accepted requests drain first, because they may still need locks.
    /// `docs/recipes/graceful-shutdown.md` shows how.
    ///
    /// These are holders:
    ///
    /// - A locked function, a future under [`run`](crate::LockRequest::run), and a
    ///   [leader](crate::LockRequest::lead). That includes a dropped call with `on_drop = finish`, but no
    ///   task that they spawn.
    /// - A request under `http::FinishLayer`, or another future in `finish_on_drop`, from the start
    ///   of a `#[once]` function in it until its own end.
    /// - A closure of [`Lease::spawn_blocking`](crate::Lease::spawn_blocking).
    /// - A task that has asked for a guard before the shutdown, until that guard is dropped. A task
    ///   to which the guard was moved can't take further locks.
    /// - A task that has called [`delay_shutdown`](Self::delay_shutdown).
    ///
    /// Guards, closures, code outside of locked functions, and functions with `on_lost = finish`
    /// aren't stopped, but their locks are freed. If the store can't be reached, this returns at most
    /// three seconds after the deadline, and the locks expire.
    ///
    /// A lock with [`min_hold`](crate::LockRequest::min_hold) stays in the store for the rest of that time,
    /// and this doesn't wait for it.
    ///
    /// This also waits up to 250 ms for the deletion of expired records. So call it in a short-lived
    /// process, too.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the lock manager stays closed. Locks that are still held are
    /// released when their functions end.
    #[doc(alias("close", "graceful_shutdown"))]
    pub async fn shutdown(&self, deadline: Duration) {
        self.engine.shutdown(deadline).await;
    }

    /// Ends the lock manager as [`shutdown`](Self::shutdown) does, from synchronous code. At the
    /// deadline, a `blocking` function loses its lock, but nothing can stop it.
    pub fn shutdown_blocking(&self, deadline: Duration) {
        // `block_on` fails if this lock manager has no thread for blocking calls. Then there are no
        // such calls to wait for.
        let _ = self.engine.block_on(self.shutdown(deadline));
    }

    /// Waits for some time, unless the lock manager shuts down. It is for the pauses of a loop that
    /// ends with the lock manager.
    ///
    /// # Errors
    ///
    /// [`LockError::ShuttingDown`] as soon as a [shutdown](Self::shutdown) has begun.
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

    /// Makes the calling task a holder until the returned value is dropped: a
    /// [shutdown](Self::shutdown) waits for it until the deadline, and grants it locks. Call it
    /// inside a locked function whose caller has more to do afterwards.
    #[must_use = "the shutdown waits only while this value exists"]
    pub fn delay_shutdown(&self) -> impl Send + Sync + use<> {
        self.engine.delay_shutdown()
    }
}
