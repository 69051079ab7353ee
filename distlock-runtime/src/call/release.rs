//! Handles the reply to a call's release, and implements `release = background`.

pub(super) mod guard;
pub(super) mod min_hold;

use std::time::Duration;

use futures_util::FutureExt;
use tokio::runtime::Handle;

use super::engine::{ActiveCall, Engine};
use crate::base::erased::boxed;
use crate::base::task;
use crate::lease::{Lease, Parked, ReleaseOutcome, release};
use crate::request::Acquisition;
use crate::store::StoreError;
use crate::{LostReason, Release};

/// The reason why a holder couldn't release its lock.
pub(super) enum NotReleased {
    Lost(LostReason),
    Failed(StoreError),
}

/// Reports the outcome of a release to the circuit breaker, the log and the lease. `locks` are those
/// of the lease's locks that were released.
///
/// If a request for the lock may still be in flight, this also schedules another release.
pub(super) fn report(
    engine: &Engine,
    lease: &Lease,
    locks: &Acquisition,
    answer: Result<ReleaseOutcome, StoreError>,
) -> Result<(), NotReleased> {
    engine.admission().breaker.record_release(
        &locks.request.keys,
        answer.as_ref().map(|outcome| &outcome.released),
    );

    let ReleaseOutcome {
        released, lost_key, ..
    } = answer.map_err(|error| {
        lease.reporter().release_failed(&error);
        NotReleased::Failed(error)
    })?;
    lease.reporter().released(released);

    if !released.settled {
        engine.watchdog.release_again(locks.clone());
    }

    if released.held {
        return Ok(());
    }

    // After a failover, a hot key that this call has handed over is probably gone too.
    let all = lease.acquisition();
    for token in (0..all.request.keys.len()).map(|index| all.token_at(index)) {
        if !locks.has_token(token) {
            engine.watchdog.verify(token);
        }
    }

    let lost_key = locks.request.keys.at(lost_key);
    lease.was_lost(LostReason::Gone, lease.request().keys.index_of(lost_key));
    Err(NotReleased::Lost(LostReason::Gone))
}

/// Locks whose release is registered as pending, and which the watchdog releases if their call doesn't.
pub(super) struct Unreleased {
    locks: Acquisition,
    parked: Parked,
}

impl Unreleased {
    /// Returns `None` if the watchdog's schedule is full.
    pub(super) fn park(engine: &Engine, locks: Acquisition) -> Option<Unreleased> {
        let parked = engine.watchdog.park_released(&locks)?;
        Some(Unreleased { locks, parked })
    }

    /// Releases the locks. With [`Release::Background`], a new task waits for the reply.
    ///
    /// The first poll happens here rather than in the task, so that the release is sent before the
    /// caller's next request.
    pub(super) async fn release(
        self,
        call: ActiveCall,
        lease: Lease,
        timeout: Duration,
        how: Release,
    ) -> Result<(), NotReleased> {
        let mut releasing = boxed(self.finish(call, lease, timeout));
        if let Some(released) = releasing.as_mut().now_or_never() {
            return released;
        }

        // We can't spawn a task without a runtime.
        if how != Release::Background || Handle::try_current().is_err() {
            return releasing.await;
        }

        task::spawn(releasing.map(drop));
        Ok(())
    }

    /// Sends the release request.
    ///
    /// If this future is dropped, fails or takes more than one second, the watchdog releases the
    /// locks.
    async fn finish(
        self,
        call: ActiveCall,
        lease: Lease,
        timeout: Duration,
    ) -> Result<(), NotReleased> {
        let answer = release(&*call.engine.store, &self.locks, timeout).await;
        if answer.is_ok() && self.parked.take().is_none() {
            // The watchdog has stepped in and may have released the lock first, so a reply of "not
            // held" doesn't mean that the lock was lost.
            return Ok(());
        }

        report(&call.engine, &lease, &self.locks, answer)
    }
}
