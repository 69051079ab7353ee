//! Tells long-running work to stop when a shutdown starts, or when the lock is lost or released.

use futures_util::future::select_all;

use super::Lease;
use crate::base::sync::atomic::{AtomicBool, Ordering, fence};
use crate::base::sync::when;

/// The flags behind [`Lease::stopping`].
#[derive(Default)]
pub(super) struct Stop {
    is_shutting_down: AtomicBool,
    /// Whether `stopping` has been called. For most leases it hasn't, so their release can skip the
    /// notification.
    is_awaited: AtomicBool,
}

/// # Graceful shutdown
impl Lease {
    /// Waits until it is time for your work to stop.
    ///
    /// The future completes when the lock manager starts to
    /// [shut down](crate::LockManager::shutdown), or when the lock is lost or released.
    ///
    /// During a shutdown, the lock stays held until your work returns or the shutdown's deadline
    /// passes, which gives you time to clean up.
    ///
    /// # Cancel safety
    ///
    /// This method is cancel safe. You can drop the future and call the method again.
    pub async fn stopping(&self) {
        select_all(
            self.roots()
                .into_iter()
                .map(|root| Box::pin(root.own_stop())),
        )
        .await;
    }

    /// Returns `true` if [`stopping`](Self::stopping) would complete immediately.
    pub fn is_stopping(&self) -> bool {
        self.check().is_err()
            || self
                .roots()
                .iter()
                .any(|root| root.0.stop.is_shutting_down.load(Ordering::SeqCst))
    }

    /// Waits until work under this root lease should stop.
    async fn own_stop(&self) {
        self.0.stop.is_awaited.store(true, Ordering::Relaxed);
        // Pairs with the fence in `wake_stopping`: either this task sees the ended lease, or the
        // release sees `is_awaited`.
        fence(Ordering::SeqCst);
        when(&self.0.lost, || self.is_stopping().then_some(())).await;
    }

    /// Wakes the tasks that are waiting in `stopping`. Called after the lease has ended.
    pub(super) fn wake_stopping(&self) {
        fence(Ordering::SeqCst);
        if self.0.stop.is_awaited.load(Ordering::Relaxed) {
            self.0.lost.notify_waiters();
        }
    }

    pub(super) fn note_shutdown(&self) {
        self.0.stop.is_shutting_down.store(true, Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use crate::LockManager;

    /// Users put these futures into streams that have to be `Sync`, so their types can't be erased.
    #[tokio::test]
    async fn the_lost_and_stopping_futures_are_sync() {
        fn assert_sync(_: impl Future + Sync) {}

        let guard = LockManager::in_memory().lock("k").acquire().await.unwrap();
        assert_sync(guard.lease().lost());
        assert_sync(guard.lease().stopping());
    }
}
