//! `Lease::spawn_blocking`, which runs blocking work under the lock of an async call.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use tokio::sync::oneshot;
use tracing::Span;

use super::scope;
use crate::base::task;
use crate::call::HeldLocks;
use crate::lease::Lease;
use crate::{LockError, LostReason};

/// # Blocking work
impl Lease {
    /// Runs `work` on Tokio's blocking thread pool, and holds the lock until it finishes.
    ///
    /// Use this method instead of `tokio::task::spawn_blocking` inside a locked function. A thread
    /// can't be cancelled, so with Tokio's function, a dropped call would release its lock while
    /// the closure was still running. This method holds and renews the lock until `work` finishes,
    /// even if the call is dropped or returns first.
    ///
    /// The locks of any enclosing functions also stay held. If `work` calls a `blocking` function,
    /// that function can reenter all of these locks, and uses the caller's lock manager.
    ///
    /// The lock can still be lost, and `max_hold` and the shutdown deadline still apply. None of
    /// these stops the closure. If the work takes a long time, give it a clone of the lease, and
    /// call [`ensure_held`](Self::ensure_held) between steps.
    ///
    /// # Errors
    ///
    /// Returns one of these errors without running `work`:
    ///
    /// - [`LockError::Lost`] if the lock was lost or released before `work` could start.
    /// - [`LockError::ShuttingDown`] if the Tokio runtime is shutting down.
    ///
    /// # Panics
    ///
    /// If `work` panics, the returned future resumes that panic.
    ///
    /// # Cancel safety
    ///
    /// `work` starts even if the returned future is never polled. If the future is dropped, `work`
    /// keeps running under the lock.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::{LockError, LockManager, distributed_lock};
    ///
    /// #[distributed_lock(key = "invoice:<id>", lease = lease)]
    /// async fn render(id: u64) -> Result<String, LockError> {
    ///     lease.spawn_blocking(move || format!("invoice {id}")).await
    /// }
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), LockError> {
    /// assert_eq!(LockManager::in_memory().scope(render(7)).await?, "invoice 7");
    /// # Ok(()) }
    /// ```
    pub fn spawn_blocking<F, T>(
        &self,
        work: F,
    ) -> impl Future<Output = Result<T, LockError>> + Send + use<F, T>
    where
        F: FnOnce() -> T + Send + 'static,
        T: Send + 'static,
    {
        let lease = self.clone();
        let span = Span::current();
        let (sender, receiver) = oneshot::channel();
        let mut locks = HeldLocks::of_this_task();

        // Retain the locks before spawning. Otherwise, the call could finish and release them
        // before the closure starts.
        let own = self.retain();
        for other in self
            .stacked()
            .iter()
            .filter(|it| it.settings().at_most_once)
        {
            locks.add(other);
        }
        let outer = locks.retain();
        locks.add(self);

        // Box `work`, so that each closure that wraps it doesn't copy it onto the stack.
        let work = Box::new(work);
        let scope = scope::scoped();
        let locked = move || {
            // The lock may have been lost while the closure waited for a thread.
            lease.ensure_held()?;
            let _retentions = (
                own.ok_or_else(|| lease.lost_error(LostReason::Released))?,
                outer,
            );
            Ok(locks.in_scope(|| scope::sync_scope(scope, || span.in_scope(work))))
        };

        // If the job can't run, `sender` is dropped and the future returns `ShuttingDown`.
        task::spawn_blocking(Box::new(move || {
            // The send fails only if the caller has dropped the future.
            let _ = sender.send(catch_unwind(AssertUnwindSafe(locked)));
        }));

        async {
            receiver
                .await
                .map_err(|_| LockError::ShuttingDown)?
                .unwrap_or_else(|panic| resume_unwind(panic))
        }
    }
}
