//! The wait loop shared by the stores: request the lock, pause, and try again.
//!
//! The store maintains the queue and decides who gets the lock. This module only decides when a
//! waiter sends its next request. [`ask_until_granted`] is the basic loop. Redis, PostgreSQL and
//! the record stores use it through `waiters`, where a pause can end in three ways:
//!
//! - `wakeups`: the server notifies the waiter.
//! - `pace`: the waiter's polling interval elapses. Each request also serves as the heartbeat that
//!   keeps the waiter's position in the queue.
//! - `heartbeats`: when there are many waiters, a background task sends their heartbeats in
//!   batches, and wakes a waiter only when the waiter needs to send its own request.
//!
//! A notification is only a hint. A waiter learns that it has the lock only from the reply to its
//! own request, and every pause ends even without a notification. A lost notification therefore
//! only adds latency, and a spurious one only causes an extra request.

pub(super) mod waiters;
pub(super) mod heartbeats;
pub(super) mod pace;
pub(super) mod wakeups;

use std::time::Duration;

use tokio::time::timeout;

use super::Result;
use crate::store::{Acquired, OnWaitEvent, Refusal, WaitEvent};

/// The range of the random pause after a transient error.
const BACKOFF_MILLIS: std::ops::Range<u64> = 50..150;

/// Calls `ask` until the lock is granted, the key has a saved result, or an error can't be retried.
///
/// After a refusal, awaits `pause` with the hint `H` that `ask` returned. After a transient error,
/// backs off briefly, but retries early if `woken` completes. Each step is passed to `report`.
pub(crate) async fn ask_until_granted<H, A, P, W>(
    report: OnWaitEvent<'_>,
    ask: impl Fn() -> A,
    mut pause: impl FnMut(Refusal, H) -> P,
    woken: impl Fn() -> W,
) -> Result<Acquired>
where
    A: Future<Output = Result<(Acquired, H)>>,
    P: Future<Output = ()>,
    W: Future<Output = ()>,
{
    loop {
        report(WaitEvent::Asking);
        // Box the request, so that an idle waiter doesn't keep the memory for its future.
        let answer = Box::pin(ask()).await;
        match answer {
            Ok((Acquired::Refused(refusal), hint)) => {
                report(WaitEvent::Refused(&refusal));
                pause(refusal, hint).await;
            }
            // Retry transient errors, unless a release may still be in flight (`is_unsettled`).
            // That release could delete a lock acquired with the same token, so the caller has to
            // start over with a new token.
            Err(error) if error.is_transient() && !error.is_unsettled() => {
                report(WaitEvent::Failed(&error));
                let _ = timeout(
                    Duration::from_millis(fastrand::u64(BACKOFF_MILLIS)),
                    woken(),
                )
                .await;
            }
            last => return last.map(|(acquired, _)| acquired),
        }
    }
}
