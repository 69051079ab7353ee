//! The event loop of the watchdog's thread. The loop only spawns tasks, so a slow request can't
//! delay it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::cleanup_task::CleanupTask;
use super::renewals::Renewals;
use super::shared::Shared;
use crate::LostReason;
use crate::base::task;
use crate::store::{Lost, Store};

/// Returns once the lock manager has been dropped and all cleanups have finished.
pub(super) async fn work(shared: Arc<Shared>) {
    task::spawn(run_in_background(
        shared.store.clone(),
        Arc::downgrade(&shared),
    ));
    while task::panics(start_due_work(&shared)).await {}
}

/// Starts any work that is due, and then sleeps until there is more.
async fn start_due_work(shared: &Arc<Shared>) {
    while let Some((work, wakes_at)) = shared.take_due() {
        for (lease, reason) in work.losses {
            // The application's wakers and subscribers may panic. Use a task, so that a panic
            // doesn't terminate this thread.
            task::spawn(async move { lease.lose(reason, 0) });
        }

        Renewals::send(shared, work.renewals, work.now);
        CleanupTask::spawn(shared, work.cleanups);

        // `wake` interrupts this sleep. It is capped at one day, because Tokio's timers can't
        // handle arbitrarily long durations (see `MAX_TIMER`).
        let sleep = wakes_at.remaining().min(Duration::from_hours(24));
        let _ = tokio::time::timeout(sleep, shared.wake.notified()).await;
    }
}

/// Runs the store's background work, and forwards any losses that it reports.
async fn run_in_background(store: Arc<dyn Store>, shared: Weak<Shared>) {
    let lost = move |token: &str| {
        if let Some(shared) = shared.upgrade() {
            shared.lose(token, LostReason::Gone);
        }
    };
    let lost: Lost = Arc::new(lost);
    while task::panics(store.run_in_background(lost.clone())).await {}
}
