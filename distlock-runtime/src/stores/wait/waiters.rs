//! The waiters of a store that notifies them, and takes their heartbeats in batches.

use std::sync::Arc;

use futures_util::TryFutureExt;
use tokio::time::timeout;

use super::ask_until_granted;
use super::heartbeats::{Heartbeats, SendHeartbeats};
use super::pace::{BATCH_THRESHOLD, MAX_FIRST_PAUSE, Pace};
use super::wakeups::Wakeups;
use crate::clock::Time;
use crate::gauge::Gauge;
use crate::store::{Acquired, Grant, Lock, OnWaitEvent, Refusal, StoreError};

/// What a server answers.
#[derive(Debug)]
pub(crate) enum Reply {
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
const DEFAULT_AHEAD: u32 = 8;

/// The callers that wait in a store's queues.
#[derive(Default)]
pub(crate) struct Waiters {
    pub(crate) wakeups: Arc<Wakeups>,
    heartbeats: Heartbeats,
    /// Those whose pause is too short for a batch.
    hurried: Gauge,
}

impl Waiters {
    /// Asks for a lock until it is granted, or has a saved result.
    pub(crate) async fn ask_until_granted<F: Future<Output = Result<Reply, StoreError>>>(
        &self,
        lock: &Lock<'_>,
        ask: impl Fn() -> F,
        report: OnWaitEvent<'_>,
    ) -> Result<Acquired, StoreError> {
        let wakeup = &self.wakeups.register(lock.token);
        let mut seen = None;
        let mut moved = Time::now();
        let ask = || {
            ask().map_ok(|reply| match reply {
                Reply::Refused {
                    refusal,
                    ahead: Some(ahead),
                } => (Acquired::Refused(refusal), ahead),
                reply => (reply.into(), DEFAULT_AHEAD),
            })
        };
        let pause = |refusal: Refusal, ahead| {
            self.wakeups.need();
            if seen.replace((ahead, refusal.holder)) != seen {
                moved = Time::now();
            }
            let pace = Pace { ahead, moved };
            let pause = pace
                .pause(self.wakeups.may_come(), Time::now())
                .mul_f64(1.0 - fastrand::f64() / 10.0);
            let pause = pace.before_expiry(pause, refusal.remaining);
            async move {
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
                    // Whether a message came or the time is over, the next step is the same.
                    let _ = timeout(pause, wakeup.woken()).await;
                }
            }
        };
        ask_until_granted(report, ask, pause, || wakeup.woken()).await
    }

    /// Runs in the store's background.
    pub(crate) async fn send_heartbeats(&self, store: &impl SendHeartbeats) {
        self.heartbeats.run(store, &self.wakeups).await;
    }
}
