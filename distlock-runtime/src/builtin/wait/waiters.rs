//! The wait loop for stores that have a queue. It combines notifications, polling and batched
//! heartbeats.
//!
//! After each refusal, a waiter computes a pause from its position in the queue. If the store has
//! few waiters, the waiter sleeps until the pause is over or it is notified, and then retries. With
//! more than [`BATCH_THRESHOLD`] waiters, it hands its heartbeats to the background task and sleeps
//! until it is woken.

use std::sync::Arc;

use futures_util::TryFutureExt;
use tokio::time::timeout;

use super::ask_until_granted;
use super::heartbeats::{Heartbeats, SendHeartbeats};
use super::pace::{BATCH_THRESHOLD, MAX_FIRST_PAUSE, Pace};
use super::wakeups::Wakeups;
use crate::base::clock::Time;
use crate::base::gauge::Gauge;
use crate::store::{Acquired, Grant, Lock, OnWaitEvent, Refusal, Reply, StoreError};

/// A server's reply to a request for a lock. Unlike [`Acquired`], it can include a refused caller's
/// position in the queue.
#[derive(Debug)]
pub(crate) enum AcquireReply {
    Granted(Grant),
    Refused {
        refusal: Refusal,
        /// The number of waiters ahead of the caller, if the server reports it.
        ahead: Option<u32>,
    },
    /// The saved result of an idempotent call.
    Done(String),
}

impl From<AcquireReply> for Acquired {
    fn from(reply: AcquireReply) -> Acquired {
        match reply {
            AcquireReply::Granted(grant) => Acquired::Granted(grant),
            AcquireReply::Refused { refusal, .. } => Acquired::Refused(refusal),
            AcquireReply::Done(result) => Acquired::Done(result),
        }
    }
}

/// The number of waiters that are assumed to be ahead, if the server reports no position.
const DEFAULT_AHEAD: u32 = 8;

/// The callers that wait in a store's queues.
#[derive(Default)]
pub(crate) struct Waiters {
    pub(crate) wakeups: Arc<Wakeups>,
    heartbeats: Heartbeats,
    /// The number of waiters that poll individually because they need to retry sooner than batched
    /// heartbeats allow.
    hurried: Gauge,
}

impl Waiters {
    /// Calls `ask` until the lock is granted, the key has a saved result, or an error can't be
    /// retried.
    pub(crate) async fn ask_until_granted<'a>(
        &self,
        lock: &Lock<'_>,
        ask: &(dyn Fn() -> Reply<'a, AcquireReply> + Sync),
        report: OnWaitEvent<'_>,
    ) -> Result<Acquired, StoreError> {
        // Register before sending the first request, so that we don't miss a notification that
        // arrives before the reply.
        let wakeup = &self.wakeups.register(lock.token);

        let mut seen = None;
        let mut moved = Time::now();
        let ask_for_position = || {
            ask().map_ok(|reply| match reply {
                AcquireReply::Refused {
                    refusal,
                    ahead: Some(ahead),
                } => (Acquired::Refused(refusal), ahead),
                reply => (reply.into(), DEFAULT_AHEAD),
            })
        };

        let wait = |refusal: Refusal, ahead| {
            self.wakeups.need();

            // The queue has moved if our position or the holder changed since the last refusal.
            if seen.replace((ahead, refusal.kind, refusal.holder)) != seen {
                moved = Time::now();
            }

            let pace = Pace { ahead, moved };
            // The jitter only shortens the pause, so that a heartbeat is never late.
            let pause = pace
                .pause(self.wakeups.may_come(), Time::now())
                .mul_f64(1.0 - fastrand::f64() / 10.0);
            let pause = pace.before_expiry(pause, refusal.remaining);

            async move {
                // Batches are sent only every 25 ms, so let a limited number of waiters with a
                // shorter pause keep polling individually.
                let hurried = (pause < MAX_FIRST_PAUSE / 2 && self.hurried.get() < BATCH_THRESHOLD)
                    .then(|| self.hurried.count());
                if hurried.is_none()
                    && self.wakeups.len() > BATCH_THRESHOLD
                    && self.heartbeats.are_sent()
                {
                    self.heartbeats
                        .keep(lock, pace, pause, wakeup, report)
                        .await;
                } else {
                    // Ignore the result, because the waiter retries whether it was notified or
                    // timed out.
                    let _ = timeout(pause, wakeup.woken()).await;
                }
            }
        };

        ask_until_granted(report, ask_for_position, wait, || wakeup.woken()).await
    }

    /// Sends the batched heartbeats, and never returns. Call this from the store's background task.
    pub(crate) async fn send_heartbeats(&self, store: &impl SendHeartbeats) {
        self.heartbeats.run(store, &self.wakeups).await;
    }
}
