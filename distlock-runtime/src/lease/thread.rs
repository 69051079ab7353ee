//! The event loop of the watchdog's thread. The loop only spawns tasks, so a slow request can't
//! delay it.

use std::sync::{Arc, Weak};
use std::time::Duration;

use super::record::Work;
use super::renewals::Renewals;
use super::save_task;
use super::tokens::Tokens;
use crate::base::clock::Time;
use crate::base::task;
use crate::store::{Lost, Store};
use crate::{LostReason, events};

/// Returns once the lock manager has been dropped and no work is left.
pub(super) async fn work(tokens: Arc<Tokens>) {
    task::spawn(run_in_background(
        tokens.store.clone(),
        Arc::downgrade(&tokens),
    ));
    while task::panics(start_due_work(&tokens)).await {}
}

/// Starts any work that is due, and then sleeps until there is more.
async fn start_due_work(tokens: &Arc<Tokens>) {
    while let now = Time::now()
        && let Some((all, wakes_at)) = tokens.take_due(now)
    {
        // The application's wakers and subscribers may panic. Each piece of work that can run them is
        // contained or has its own task, so that a panic doesn't lose the rest.
        let mut renewals = Vec::new();
        for (token, work) in all {
            match work {
                Work::Nothing => {}
                Work::Renew(renewal) => renewals.push(renewal),
                Work::Lose(lease, reason) => task::spawn(async move { lease.lose(reason, 0) }),
                // A call that finished before a task had dropped these would neither shorten its
                // lease nor release its lock.
                Work::EndMinHold(retentions) => _ = events::contained(|| drop(retentions)),
                Work::Save(lease, locks) => task::spawn(save_task::run(token, lease, locks, None)),
                Work::Release => task::spawn(token.release()),
            }
        }
        Renewals::send(tokens, renewals, now);

        // `wake` interrupts this sleep. It is capped at one day, because Tokio's timers can't
        // handle arbitrarily long durations (see `MAX_TIMER`).
        let sleep = wakes_at.remaining().min(Duration::from_hours(24));
        let _ = tokio::time::timeout(sleep, tokens.wake.notified()).await;
    }
}

/// Runs the store's background work, and forwards any losses that it reports.
async fn run_in_background(store: Arc<dyn Store>, tokens: Weak<Tokens>) {
    let lost = move |token: &str| {
        if let Some(tokens) = tokens.upgrade() {
            tokens.lose(token, LostReason::Gone);
        }
    };
    let lost: Lost = Arc::new(lost);
    while task::panics(store.run_in_background(lost.clone())).await {}
}
