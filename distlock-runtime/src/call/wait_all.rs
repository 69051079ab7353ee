//! Calls that wait for several locks.

use std::sync::Arc;
use std::time::Duration;

use super::attempts::{AGAIN, SHORTEST_WAIT, attempt, try_first};
use super::claim::{Claim, NoLock, Refused};
use super::engine::Entered;
use super::guard::LockGuard;
use super::wait::wait_for_one;
use crate::admission::Lane;
use crate::clock::Time;
use crate::lease::Lease;
use crate::request::{Acquisition, Request};

/// Waits for several locks: for one after the other, in the order that is the same for everybody. So no two callers wait for each other.
pub(super) async fn wait_for_all(
    mut call: Entered,
    acquisition: &Acquisition,
    wait: Duration,
) -> Result<LockGuard, NoLock> {
    let (engine, request, started) = (call.engine.clone(), &acquisition.request, Time::now());
    let until = started.saturating_add(request.terms.patience(wait));
    if let Ok(lease) = try_first(&mut call, acquisition, None, (started, until)).await? {
        return Ok(LockGuard::new(call, lease));
    }
    // Each part counts as a waiter by itself.
    (call.lane, call.waiting) = (Lane::Waiter, None);
    loop {
        let mut parts = Vec::with_capacity(request.keys.len());
        for key in request.keys.iter() {
            // If no time is left, a lock that is free is still acquired.
            let left = until.saturating_since(Time::now()).max(Duration::from_millis(1));
            let part = Acquisition::new(Arc::new(request.for_key(key)));
            let part = Box::pin(wait_for_one(engine.clone().enter()?, &part, left)).await?.not_passed_on();
            // If nobody polls this call any more, its locks are free a ttl later.
            engine.watchdog.renew_until(part.lease(), until);
            parts.push(part);
        }
        if let Some(lease) = acquire_together(&mut call, request, &parts, (started, until)).await? {
            parts.into_iter().for_each(LockGuard::merge);
            return Ok(LockGuard::new(call, lease));
        }
    }
}

/// Asks once more for locks that are held, for all of them at once. So they get one lease, which counts from now, and one fencing token.
///
/// Nothing if somebody else has got one of them meanwhile. That happens if a server fails just now.
async fn acquire_together(
    call: &mut Entered,
    request: &Arc<Request>,
    parts: &[LockGuard],
    (started, until): (Time, Time),
) -> Result<Option<Lease>, NoLock> {
    let acquisition = Acquisition::of_parts(request.clone(), parts.iter().map(|part| part.lease().acquisition()));
    let mut claim = Claim::new(call.engine.clone(), acquisition.clone());
    loop {
        let bound = until.max(Time::now().saturating_add(SHORTEST_WAIT));
        let refused = match attempt(call, &acquisition, &mut claim, None, bound, None).await? {
            Some(Ok(lease)) => return Ok(Some(lease)),
            Some(Err(refused)) => refused,
            None => Refused::out_of_time(),
        };
        let last = refused.is_permanent() || Time::now() >= until;
        refused.report(&acquisition, last);
        if last {
            return Err(refused.into_no_lock(request, started));
        }
        if let Refused::Held(_) = refused {
            return Ok(None);
        }
        call.engine.pause(AGAIN).await?;
    }
}
