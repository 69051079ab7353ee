//! Shuts down a lock manager gracefully.
//!
//! 1. In [`Stage::Closing`], new and waiting calls are rejected. Holders may finish their work, and
//!    may acquire more locks (see `holders.rs`). This stage lasts until no calls are active or the
//!    deadline passes. In its second half, jobs can't start at-most-once functions (see
//!    `job_runs.rs`).
//! 2. In [`Stage::Closed`], all remaining leases are marked as lost, which stops their functions.
//! 3. The watchdog saves the remaining results and releases the remaining locks. A lock with
//!    `min_hold` isn't released, but expires once `min_hold` has elapsed.
//! 4. The store disconnects.
//!
//! A call increments the count of active calls before it reads the stage, and a shutdown sets the
//! stage before it reads the count. As a result, either the call is rejected or the shutdown waits
//! for it.

use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

use super::{Engine, job_runs};
use crate::LockError;
use crate::base::clock::Time;
use crate::base::sync::{Mutex, when};

/// How long each remaining step of a shutdown may take after the deadline has passed.
const GRACE: Duration = Duration::from_secs(1);

/// The progress of a shutdown. Until a shutdown begins, the stage is stored as zero.
#[derive(Clone, Copy)]
enum Stage {
    /// Only holders can acquire locks.
    Closing = 1,
    /// No caller can acquire locks.
    Closed = 2,
}

/// The current stage of the shutdown, and the calls that it has to wait for.
#[derive(Default)]
pub(super) struct Shutdown {
    stage: AtomicU8,
    /// When half of the time until the deadline has passed.
    halfway: Mutex<Option<Time>>,
    /// The number of calls that are acquiring, holding or releasing locks.
    calls: AtomicUsize,
    /// Notified when the stage changes and, during a shutdown, whenever a call ends.
    changed: Notify,
}

impl Shutdown {
    pub(super) fn call_started(&self) {
        self.calls.fetch_add(1, Ordering::SeqCst);
    }

    pub(super) fn call_ended(&self) {
        self.calls.fetch_sub(1, Ordering::SeqCst);
        if self.has_reached(Stage::Closing) {
            self.changed.notify_waiters();
        }
    }

    fn has_reached(&self, stage: Stage) -> bool {
        self.stage.load(Ordering::SeqCst) >= stage as u8
    }

    /// Advances to `stage`. A second shutdown can't go back to an earlier stage.
    fn reach(&self, stage: Stage) {
        self.stage.fetch_max(stage as u8, Ordering::SeqCst);
    }

    /// Records the middle of a grace period. A second shutdown can only bring it forward.
    fn set_halfway(&self, time: Time) {
        let mut halfway = self.halfway.lock();
        *halfway = Some(halfway.map_or(time, |earlier| earlier.min(time)));
    }

    /// Waits until no call is active.
    async fn idle(&self) {
        let is_idle = || (self.calls.load(Ordering::SeqCst) == 0).then_some(());
        when(&self.changed, is_idle).await;
    }
}

impl Engine {
    /// Fails if a shutdown rejects the caller, or if the watchdog couldn't start.
    pub(crate) fn ensure_open(&self) -> Result<(), LockError> {
        self.watchdog.ensure_running()?;

        // A holder may need more locks to finish its work.
        let is_rejected = self.is_closing()
            && (self.shutdown.has_reached(Stage::Closed) || !self.guards.is_holder(self.number));
        if is_rejected {
            Err(rejection())
        } else {
            Ok(())
        }
    }

    /// Fails once a shutdown no longer waits for holders.
    pub(crate) fn ensure_not_closed(&self) -> Result<(), LockError> {
        if self.shutdown.has_reached(Stage::Closed) {
            return Err(rejection());
        }
        Ok(())
    }

    /// Fails once a shutdown has begun, even if the caller is a holder.
    pub(crate) fn ensure_not_closing(&self) -> Result<(), LockError> {
        if self.is_closing() {
            return Err(rejection());
        }
        Ok(())
    }

    pub(crate) fn is_closing(&self) -> bool {
        self.shutdown.has_reached(Stage::Closing)
    }

    /// Returns whether a shutdown has used up half of its grace period.
    pub(super) fn is_late_in_shutdown(&self) -> bool {
        self.is_closing() && (self.shutdown.halfway.lock()).is_some_and(|it| it <= Time::now())
    }

    /// Waits until a shutdown rejects the caller, and returns the resulting error.
    pub(super) async fn closed(&self) -> LockError {
        when(&self.shutdown.changed, || self.ensure_open().err()).await
    }

    /// Waits until a shutdown has begun, even if the caller is a holder.
    pub(crate) async fn closing(&self) {
        when(&self.shutdown.changed, || self.ensure_not_closing().err()).await;
    }

    /// Shuts down, following the steps in the module documentation. Holders have up to `deadline`
    /// to finish.
    pub(crate) async fn shutdown(&self, deadline: Duration) {
        // In a forked child, the locks and connections belong to the parent, and there is no watchdog
        // whose timer could end the waits below.
        if self.watchdog.ensure_not_forked().is_err() {
            return self.shutdown.reach(Stage::Closed);
        }

        self.shutdown.set_halfway(Time::after(deadline / 2));
        self.shutdown.reach(Stage::Closing);
        self.tokens().begin_shutdown();
        self.shutdown.changed.notify_waiters();

        let until = Time::after(deadline);
        self.wait_for(deadline, self.shutdown.idle()).await;

        // Set the stage before calling `lose_all`. If a call adds its lease after `lose_all`, it
        // will see the stage in `LockGuard::reported` and release its lock.
        self.shutdown.reach(Stage::Closed);
        let stopped = self.tokens().lose_all();
        self.shutdown.changed.notify_waiters();

        // A stopped call releases its own locks the next time it is polled. If a call isn't being
        // polled, we have to release its locks here.
        if !self.wait_for(GRACE, self.shutdown.idle()).await {
            for token in stopped {
                token.seize();
            }
        }

        // The watchdog may still be saving results, so give it until the deadline to finish, and at
        // least `GRACE`.
        self.wait_for(until.remaining().max(GRACE), self.tokens().idle())
            .await;
        self.tokens().report_unsaved();

        self.wait_for(GRACE, self.store.disconnect()).await;
    }
}

/// Returns the error that tells the caller about the shutdown.
fn rejection() -> LockError {
    job_runs::tell_calling_run();
    LockError::ShuttingDown
}
