//! What the test store knows about the simulated process that `TestStore::crash` is going to crash.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use tokio::sync::watch;

use crate::base::task;
use crate::manager::scope::INTERCEPTOR;

#[derive(Debug)]
pub(super) struct Victim {
    has_crashed: watch::Sender<bool>,
    /// How many blocking calls were in progress on this thread when the process started.
    parked: usize,
    /// Whether the call has sent a request at which it could be crashed.
    has_sent: AtomicBool,
    /// Whether a blocking call has sent any request, and whether that call was idempotent.
    has_blocked: AtomicBool,
    has_blocked_for_result: AtomicBool,
}

/// Which part of the process sends a request.
#[derive(PartialEq)]
enum Sender {
    Call,
    /// A blocking call never returns to the code that could crash it.
    BlockingCall,
    /// The watchdog, or a task that the call has spawned.
    Background,
}

impl Victim {
    pub(super) fn new() -> Victim {
        Victim {
            has_crashed: watch::Sender::new(false),
            parked: task::parked(),
            has_sent: false.into(),
            has_blocked: false.into(),
            has_blocked_for_result: false.into(),
        }
    }

    pub(super) fn crash(&self) {
        self.has_crashed.send_replace(true);
    }

    pub(super) fn has_crashed(&self) -> bool {
        *self.has_crashed.borrow()
    }

    pub(super) async fn crashed(&self) {
        let _ = self.has_crashed.subscribe().wait_for(|has| *has).await;
    }

    /// Records a request. Returns whether the call can be crashed around it.
    pub(super) fn note_request(&self) -> bool {
        let sender = self.sender();
        self.has_sent.fetch_or(sender == Sender::Call, Relaxed);
        self.has_blocked
            .fetch_or(sender == Sender::BlockingCall, Relaxed);
        sender == Sender::Call
    }

    /// Records a request of an idempotent call. Returns `false` if a blocking call has sent such a
    /// request, because a crash would then block the test's thread for ever.
    pub(super) fn note_idempotent_request(&self) -> bool {
        let is_blocking = self.sender() == Sender::BlockingCall;
        !(self.has_blocked_for_result.fetch_or(is_blocking, Relaxed) || is_blocking)
    }

    pub(super) fn has_sent_a_request(&self) -> bool {
        self.has_sent.load(Relaxed)
    }

    /// Returns whether the work under test is a blocking call. A plain blocking lock inside an async
    /// call doesn't count, because it is like any other code between two awaits.
    pub(super) fn is_blocking(&self, has_crashed: bool) -> bool {
        let is_only_call = self.has_blocked.load(Relaxed) && !self.has_sent_a_request();
        is_only_call && !has_crashed || self.has_blocked_for_result.load(Relaxed)
    }

    fn sender(&self) -> Sender {
        if INTERCEPTOR.try_with(|_| ()).is_err() {
            Sender::Background
        } else if task::parked() <= self.parked {
            Sender::Call
        } else {
            Sender::BlockingCall
        }
    }
}
