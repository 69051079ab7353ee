//! Waiting for a lock in its queue.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;

use super::heartbeats::{Heartbeats, SendHeartbeats};
use super::pace::{FEW, Pace, UNHURRIED};
use super::wakeups::Wakeups;
use crate::clock::Time;
use crate::gauge::Gauge;
use crate::store::{Acquired, Grant, Lock, OnWaitEvent, Refusal, StoreError, WaitEvent};

/// What a server answers.
#[derive(Debug)]
pub(super) enum Reply {
    Granted(Grant),
    Refused {
        refusal: Refusal,
        /// How many waiters are before the caller, if the server says so.
        ahead: Option<u32>,
    },
    /// The saved result of an idempotent call.
    Done(String),
}

impl From<Reply> for Acquired {
    fn from(reply: Reply) -> Acquired {
        match reply {
            Reply::Granted(grant) => Acquired::Granted(grant),
            Reply::Refused { refusal, .. } => Acquired::Refused(refusal),
            Reply::Done(result) => Acquired::Done(result),
        }
    }
}

/// The position that is assumed where the server names none.
const FAR_BACK: u32 = 8;

/// The pause after a transient error, in milliseconds.
const AFTER_ERROR: std::ops::Range<u64> = 50..150;

/// The callers that wait in a store's queues.
#[derive(Default)]
pub(super) struct Waiters {
    pub(super) wakeups: Arc<Wakeups>,
    heartbeats: Heartbeats,
    /// Those whose pause is too short for a batch.
    hurried: Gauge,
}

impl Waiters {
    /// Asks for a lock until it is granted, or has a saved result.
    pub(super) async fn ask_until_granted<F: Future<Output = Result<Reply, StoreError>>>(
        &self,
        lock: &Lock<'_>,
        ask: impl Fn() -> F,
        report: OnWaitEvent<'_>,
    ) -> Result<Acquired, StoreError> {
        let wakeup = self.wakeups.register(lock.token);
        let (mut seen, mut moved) = (None, Time::now());
        loop {
            report(WaitEvent::Asking);
            // In a box, the request takes no memory while the waiter is idle.
            let reply = Box::pin(ask()).await;
            let (refusal, ahead) = match reply {
                Ok(Reply::Refused { refusal, ahead }) => (refusal, ahead.unwrap_or(FAR_BACK)),
                Err(error) if error.is_transient() && !error.is_unsettled() => {
                    report(WaitEvent::Failed(&error));
                    let _ = timeout(Duration::from_millis(fastrand::u64(AFTER_ERROR)), wakeup.woken()).await;
                    continue;
                }
                last => return last.map(Acquired::from),
            };
            report(WaitEvent::Refused(&refusal));
            self.wakeups.need();
            if seen.replace((ahead, refusal.holder)) != seen {
                moved = Time::now();
            }
            let pace = Pace { ahead, moved };
            let pause = pace.pause(self.wakeups.may_come(), Time::now()).mul_f64(1.0 - fastrand::f64() / 10.0);
            let pause = pace.before_expiry(pause, refusal.remaining);
            let hurried = (pause < UNHURRIED / 2 && self.hurried.get() < FEW).then(|| self.hurried.count());
            if hurried.is_none() && self.wakeups.len() > FEW && self.heartbeats.are_sent() {
                self.heartbeats.keep(lock, pace, pause, &wakeup, report).await;
            } else {
                // Whether a message came or the time is over, the next step is the same.
                let _ = timeout(pause, wakeup.woken()).await;
            }
        }
    }

    /// Runs in the store's background.
    pub(super) async fn send_heartbeats(&self, store: &impl SendHeartbeats) {
        self.heartbeats.run(store, &self.wakeups).await;
    }
}
