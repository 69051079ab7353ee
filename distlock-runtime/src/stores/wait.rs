//! Waiting for a lock in a store's queue.

pub(super) mod waiters;
pub(super) mod heartbeats;
pub(super) mod pace;
pub(super) mod wakeups;

use std::time::Duration;

use tokio::time::timeout;

use super::Result;
use crate::store::{Acquired, OnWaitEvent, Refusal, WaitEvent};

/// The pause after a transient error, in milliseconds.
const BACKOFF_MILLIS: std::ops::Range<u64> = 50..150;

/// Asks for a lock until it is granted, or has a saved result. With a refusal, `ask` returns what
/// `pause` needs to know. `woken` may end the pause after an error.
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
        // In a box, the request takes no memory while the waiter is idle.
        let answer = Box::pin(ask()).await;
        match answer {
            Ok((Acquired::Refused(refusal), hint)) => {
                report(WaitEvent::Refused(&refusal));
                pause(refusal, hint).await;
            }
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
