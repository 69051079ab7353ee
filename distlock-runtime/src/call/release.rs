//! Handles the reply to a call's release, and implements `release = background`.

pub(super) mod guard;
pub(super) mod min_hold;

use std::time::Duration;

use futures_util::FutureExt;
use tokio::runtime::Handle;

use super::engine::{ActiveCall, Engine};
use crate::LostReason;
use crate::base::erased::boxed;
use crate::base::task;
use crate::lease::{Lease, Parked, ReleaseOutcome, release};
use crate::store::StoreError;

/// The reason why a holder couldn't release its lock.
pub(super) enum NotReleased {
    Lost(LostReason),
    Failed(StoreError),
}

/// Reports the outcome of a release to the circuit breaker, the log and the lease.
///
/// If a request for the lock may still be in flight, this also schedules another release.
pub(super) fn report(
    engine: &Engine,
    lease: &Lease,
    answer: Result<ReleaseOutcome, StoreError>,
) -> Result<(), NotReleased> {
    engine.admission().breaker.record_release(
        &lease.request().keys,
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
        engine.watchdog.release_again(lease.acquisition().clone());
    }

    if released.held {
        return Ok(());
    }

    lease.was_lost(LostReason::Gone, lost_key);
    Err(NotReleased::Lost(LostReason::Gone))
}

/// Starts releasing the locks of a finished call, and spawns a task to wait for the reply.
///
/// The first poll happens here rather than in the task, so that the release is sent before the
/// caller's next request.
pub(super) async fn release_in_background(
    call: ActiveCall,
    lease: Lease,
    parked: Parked,
    timeout: Duration,
) -> Result<(), NotReleased> {
    let mut releasing = boxed(finish(call, lease, parked, timeout));
    if let Some(released) = releasing.as_mut().now_or_never() {
        return released;
    }

    // We can't spawn a task without a runtime.
    if Handle::try_current().is_err() {
        return releasing.await;
    }

    task::spawn(releasing.map(drop));
    Ok(())
}

/// Sends the release request.
///
/// If this future is dropped, fails or takes more than one second, `parked` makes the watchdog
/// release the locks.
async fn finish(
    call: ActiveCall,
    lease: Lease,
    parked: Parked,
    timeout: Duration,
) -> Result<(), NotReleased> {
    let answer = release(&*call.engine.store, lease.acquisition(), timeout).await;
    if answer.is_ok() && parked.take().is_none() {
        // The watchdog has stepped in and may have released the lock first, so a reply of "not
        // held" doesn't mean that the lock was lost.
        return Ok(());
    }

    report(&call.engine, &lease, answer)
}
