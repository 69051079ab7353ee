//! Counts the points at which a simulated process can crash, and describes the chosen point.
//!
//! A call reaches a *point* each time it returns `Pending`. The memory store replies immediately,
//! so its requests wouldn't produce any points. The test store therefore yields before and after
//! each request that the call sends.

use std::future::poll_fn;
use std::task::Poll;

use crate::base::sync::Mutex;

/// One run of a scenario, with a crash at one point.
#[derive(Debug)]
pub(super) struct Round(Mutex<CrashPlan>);

#[derive(Debug, Default)]
struct CrashPlan {
    /// The number of crash points that the call must still pass before it crashes.
    to_pass: u32,
    /// Whether a simulated process was already chosen to crash in this round.
    is_claimed: bool,
    /// The description of the point at which the store is pausing the call.
    pause: Option<String>,
    /// The description of the last request that the store executed.
    last_request: Option<String>,
    /// The number of crash points since `last_request`, excluding those that `around` adds before
    /// and after each request.
    awaits: u32,
    /// The description of the point at which the process crashed.
    crash: Option<String>,
}

impl Round {
    pub(super) fn crashing_after(points: u32) -> Round {
        Round(Mutex::new(CrashPlan {
            to_pass: points,
            ..CrashPlan::default()
        }))
    }

    /// Returns `true` only the first time it is called. If a scenario calls `TestStore::crash`
    /// several times, this ensures that only the first call uses this round's crash point.
    pub(super) fn claim(&self) -> bool {
        !std::mem::replace(&mut self.0.lock().is_claimed, true)
    }

    pub(super) fn is_claimed(&self) -> bool {
        self.0.lock().is_claimed
    }

    /// Describes the point at which the process crashed, or returns `None` if it hasn't crashed.
    pub(super) fn crash(&self) -> Option<String> {
        self.0.lock().crash.clone()
    }

    /// Executes `request`, with one crash point before it and another after it.
    pub(super) async fn around<F: Future>(&self, name: String, request: F) -> F::Output {
        self.pause(format!("before {name}")).await;
        let reply = request.await;

        let after = format!("right after {name}");
        self.0.lock().last_request = Some(name);
        self.0.lock().awaits = 0;
        self.pause(after).await;
        reply
    }

    /// Makes the call return `Pending` once.
    async fn pause(&self, description: String) {
        let mut description = Some(description);
        poll_fn(|cx| {
            let Some(description) = description.take() else {
                return Poll::Ready(());
            };
            self.0.lock().pause = Some(description);
            cx.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
    }

    /// Records that the call reached a point. Returns `true` if the process should crash here.
    pub(super) fn reach_point(&self) -> bool {
        let mut progress = self.0.lock();
        let description = progress.pause.take().unwrap_or_else(|| {
            progress.awaits += 1;
            match &progress.last_request {
                Some(request) => format!("at await {} after {request}", progress.awaits),
                None => format!("at await {} of the call", progress.awaits),
            }
        });

        if progress.to_pass > 0 {
            progress.to_pass -= 1;
            return false;
        }

        progress.crash = Some(description);
        true
    }
}
