//! The event loop of the watchdog's thread. It only spawns tasks, so no request can delay it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::cleanup_task::CleanupTask;
use super::renewals::Renewals;
use super::shared::Shared;
use crate::LostReason;
use crate::base::task;
use crate::store::Store;

/// Starts the work that is due, and sleeps until more is. Returns once the lock manager is gone and
/// all cleanups are done.
pub(super) async fn work(shared: Arc<Shared>) {
    task::spawn(run_in_background(
        shared.store.clone(),
        Arc::downgrade(&shared),
    ));

    while let Some((work, wakes_at)) = shared.take_due() {
        for (lease, reason) in work.losses {
            // A waker or a subscriber of the application may panic. In a task, the panic doesn't
            // end this thread.
            task::spawn(async move { lease.lose(reason, 0) });
        }

        Renewals::send(&shared, work.renewals, work.now);
        CleanupTask::spawn(&shared, work.cleanups);

        // `wake` cuts this short. Tokio's timers can't count much longer than a day.
        let sleep = wakes_at.remaining().min(Duration::from_secs(24 * 60 * 60));
        let _ = tokio::time::timeout(sleep, shared.wake.notified()).await;
    }
}

/// Runs the store's background work, and passes on the losses that it reports.
async fn run_in_background(store: Arc<dyn Store>, shared: Weak<Shared>) {
    let lost = move |token: &str| {
        if let Some(shared) = shared.upgrade() {
            shared.lose(token, LostReason::Gone);
        }
    };
    store.run_in_background(Arc::new(lost)).await;
}
