//! What comes of a release, and `release = background`.

use std::time::Duration;

use futures_util::FutureExt;
use tokio::runtime::Handle;

use super::engine::{ActiveCall, Engine};
use crate::lease::{Lease, Parked, ReleaseOutcome, release};
use crate::store::StoreError;
use crate::{LostReason, task};

/// Why a lock wasn't released by its holder.
pub(super) enum NotReleased {
    Lost(LostReason),
    Failed(StoreError),
}

/// Reports what came of a release. If a request for the lock may still be on its way, the watchdog
/// releases the lock again later.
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
    lease.was_gone(lost_key);
    Err(NotReleased::Lost(LostReason::Gone))
}

/// Releases the locks of a call that has ended, and returns as soon as the request is on its way.
/// The rest goes on in a task.
///
/// The first poll sends the request, and not the task. So the next request of this runtime comes
/// after it.
pub(super) async fn release_in_background(
    call: ActiveCall,
    lease: Lease,
    parked: Parked,
    timeout: Duration,
) -> Result<(), NotReleased> {
    let mut releasing = Box::pin(finish(call, lease, parked, timeout));
    if let Some(released) = releasing.as_mut().now_or_never() {
        return released;
    }
    if Handle::try_current().is_err() {
        return releasing.await;
    }
    task::spawn(releasing.map(drop));
    Ok(())
}

/// If this is dropped, fails or gets no further for a second, the watchdog releases the locks.
async fn finish(
    call: ActiveCall,
    lease: Lease,
    parked: Parked,
    timeout: Duration,
) -> Result<(), NotReleased> {
    let answer = release(&*call.engine.store, lease.acquisition(), timeout).await;
    if answer.is_ok() && parked.take().is_none() {
        // The watchdog was faster. Then this answer says nothing about the lock.
        return Ok(());
    }
    report(&call.engine, &lease, answer)
}
