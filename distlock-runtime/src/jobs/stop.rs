//! The signal that `LockManager::stop_job` uses to stop a job's loop.
//!
//! The loop isn't cancelled, because it may be in the middle of a run or a write. Instead, it exits
//! as it does during a shutdown: every wait returns [`LockError::ShuttingDown`], and so does any
//! attempt to start a run.

use std::mem::DropGuard;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use futures_util::future::{Either, select};
use tokio::sync::Notify;

use crate::LockError;
use crate::base::sync::when;

/// The state that a job shares with `stop_job`.
#[derive(Default)]
pub(super) struct StopSignal {
    is_stopped: AtomicBool,
    /// The number of changes of the job's state that are in flight.
    changes: AtomicUsize,
    /// Notified when the job is stopped, and when a change ends.
    changed: Notify,
}

impl StopSignal {
    /// Stops the job. Returns `false` if it was stopped already.
    pub(super) fn stop(&self) -> bool {
        let was_stopped = self.is_stopped.swap(true, Ordering::SeqCst);
        self.changed.notify_waiters();
        !was_stopped
    }

    pub(super) fn is_stopped(&self) -> bool {
        self.is_stopped.load(Ordering::SeqCst)
    }

    pub(super) fn ensure_not_stopped(&self) -> Result<(), LockError> {
        if self.is_stopped() {
            return Err(LockError::ShuttingDown);
        }
        Ok(())
    }

    pub(super) async fn stopped(&self) {
        when(&self.changed, || self.is_stopped().then_some(())).await;
    }

    /// Awaits `wait`, and cancels it when the job is stopped.
    pub(super) async fn unless_stopped<T>(
        &self,
        wait: impl Future<Output = Result<T, LockError>>,
    ) -> Result<T, LockError> {
        match select(pin!(self.stopped()), pin!(wait)).await {
            Either::Left(_) => Err(LockError::ShuttingDown),
            Either::Right((output, _)) => output,
        }
    }

    /// Marks a change as in flight, until the returned guard is dropped. Call this before checking
    /// the signal, so that either the change sees that the job was stopped, or
    /// [`changes_ended`](Self::changes_ended) waits for the change.
    pub(super) fn begin_change(&self) -> impl Sized {
        self.changes.fetch_add(1, Ordering::SeqCst);
        DropGuard::new((), move |()| {
            self.changes.fetch_sub(1, Ordering::SeqCst);
            if self.is_stopped() {
                self.changed.notify_waiters();
            }
        })
    }

    /// Waits until no change of the job's state is in flight.
    pub(super) async fn changes_ended(&self) {
        let has_ended = || self.changes.load(Ordering::SeqCst) == 0;
        when(&self.changed, || has_ended().then_some(())).await;
    }
}
