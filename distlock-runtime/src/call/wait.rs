//! Calls that wait for a lock: in the queue of this process, and from its front on in the store's queue.
//!
//! ```text
//! LocalWaiter ──▶ AtFront ─┬─ the predecessor left its lock (Parked) ─────────────────────┐
//!                          ├─ a new local queue: one plain attempt (Claim) ── granted ────┤
//!                          │                            │ refused                         ▼
//!                          └─ else, or with the ──▶ StoreWait ─────────────── granted ─▶ LockGuard
//!                             predecessor's place       │ the store has no queue          ▲
//!                                                    polling (Claim) ──────── granted ────┘
//! ```
//!
//! A timeout, a shutdown or a saved result ends the wait. If nobody polls the caller at the front, the others move to a new queue.
//!
//! | State | Owns | When it is dropped |
//! |---|---|---|
//! | `LocalWaiter` | a place in the local queue | the place is removed |
//! | `AtFront` | the `Front`, and the `StoreWait` | the next local waiter inherits both |
//! | `Claim` | a request that may have set the lock | the watchdog releases the lock |
//! | `StoreWait` | a place in the store's queue | the watchdog gives the place up |
//! | `Parked` | a lock or a place between two callers | the watchdog releases it, as it does after a second |
//! | `LockGuard` | the lock, and the `Front` if the lock is exclusive | the lock is handed over or released |

use std::sync::Arc;
use std::time::Duration;

use super::attempts::{AGAIN, SHORTEST_WAIT, poll, try_first};
use super::claim::{NoLock, Refused, accept, granted};
use super::engine::{Engine, Entered};
use super::front::{last_heard, reach_front, wait_visibly};
use super::guard::LockGuard;
use crate::LockError;
use crate::clock::Time;
use crate::lease::Lease;
use crate::queue::{Front, HandOver, HandOvers, LocalQueue, PassedLock, StoreWait};
use crate::request::{Acquisition, Request};

/// Waits for one lock.
///
/// # Cancel safety
///
/// If the future is dropped, its place goes to the next caller of this process, or is given up.
pub(super) async fn wait_for_one(
    mut call: Entered,
    acquisition: &Acquisition,
    wait: Duration,
) -> Result<LockGuard, NoLock> {
    let (request, started) = (&acquisition.request, Time::now());
    let until = started.saturating_add(request.terms.patience(wait));
    let front = match call.engine.queues.join(request.keys.first()).front_at_once(request.terms.mode) {
        Ok(front) => front,
        // Box the slow paths to keep the future small.
        Err(waiter) => Box::pin(reach_front(&mut call, acquisition, waiter, (started, until))).await?,
    };
    let queue = front.queue().clone();
    let mut at_front = AtFront { front: Some(front), waiting: None };
    let found = wait_at_front(call, acquisition, &queue, &mut at_front, (started, until)).await;
    if let Err(NoLock::Done(result)) = &found {
        queue.publish(result.clone());
    }
    found
}

/// Takes what the caller before has left, or else waits in the store's queue.
async fn wait_at_front(
    mut call: Entered,
    acquisition: &Acquisition,
    queue: &Arc<LocalQueue>,
    at_front: &mut AtFront,
    (started, until): (Time, Time),
) -> Result<LockGuard, NoLock> {
    let (engine, request) = (call.engine.clone(), &acquisition.request);
    match at_front.front.as_ref().and_then(Front::take) {
        Some(HandOver::Lock(passed)) => {
            if let Some((lease, hand_overs)) = take_over(&engine, request, passed) {
                return Ok(hold(call, lease, at_front.front.take(), hand_overs));
            }
        }
        Some(HandOver::StoreWait(waiting, parked)) => {
            let is_ours = parked.take().is_some();
            if is_ours && waiting.suits(request) {
                at_front.waiting = Some(Box::new(waiting));
            }
        }
        None => {}
    }
    let mut until = until.max(started.saturating_add(SHORTEST_WAIT));
    if at_front.waiting.is_none() && queue.is_new() {
        match try_first(&mut call, acquisition, Some(queue), (started, until)).await? {
            Ok(lease) => return Ok(hold(call, lease, at_front.front.take(), HandOvers::new(false, queue.waiting()))),
            Err(refused) => refused.tell(queue),
        }
        // The store has time to name the holder, also if nobody polled this call for long.
        until = until.max(Time::now().saturating_add(SHORTEST_WAIT));
    }
    call.begin_to_wait(request)?;
    let (lease, contended) = match Box::pin(wait_in_store(&engine, acquisition, queue, at_front, until)).await? {
        Waited::Granted(lease, contended) => (lease, contended),
        Waited::Refused(refused) => return Err(refused.give_up(acquisition, started)),
        // Nobody can tell whether others wait elsewhere.
        Waited::NoQueue => (Box::pin(poll(&mut call, acquisition, queue, (started, until))).await?, true),
    };
    let hand_overs = HandOvers::new(contended, queue.waiting());
    Ok(hold(call, lease, at_front.front.take(), hand_overs))
}

/// What a caller has at the front of the queue. If it's dropped, the next caller goes on with the wait.
struct AtFront {
    front: Option<Front>,
    waiting: Option<Box<StoreWait>>,
}

impl Drop for AtFront {
    fn drop(&mut self) {
        if let (Some(front), Some(waiting)) = (self.front.take(), self.waiting.take()) {
            front.leave_place(*waiting);
        }
    }
}

/// Takes over a lock that the caller before has left, if it's as good as one of this call's own.
fn take_over(engine: &Engine, request: &Arc<Request>, passed: PassedLock) -> Option<(Lease, HandOvers)> {
    let PassedLock { parked, progress, mode, ttl, fencing_token, hand_overs } = passed;
    let terms = &request.terms;
    let remaining = progress.end().saturating_since(Time::now());
    let is_alike = mode == terms.mode && ttl == terms.ttl && (fencing_token.is_some() || !terms.fencing_token);
    // An idempotent call first has to look for a saved result. Without renewals, the function would have less than its ttl.
    if !is_alike || terms.idempotent.is_some() || !terms.watchdog || remaining < ttl / 2 {
        return None;
    }
    let acquisition = parked.take()?.taken_over(request.clone());
    Some((engine.watchdog.watch_on(acquisition, fencing_token, progress), hand_overs))
}

enum Waited {
    /// With whether others wait for the lock.
    Granted(Lease, bool),
    Refused(Refused),
    NoQueue,
}

/// Waits in the store's queue.
async fn wait_in_store(
    engine: &Engine,
    acquisition: &Acquisition,
    queue: &Arc<LocalQueue>,
    at_front: &mut AtFront,
    until: Time,
) -> Result<Waited, LockError> {
    let request = &acquisition.request;
    loop {
        let (store, watchdog) = (engine.store.clone(), engine.watchdog.clone());
        let new = || Box::new(StoreWait::new(store, watchdog, Acquisition::waiting(request.clone()), queue));
        let waiting = at_front.waiting.get_or_insert_with(new);
        let grant = match wait_visibly(engine, Some(queue), until, &mut *waiting).await? {
            Some(Some(Err(error))) if error.is_unsettled() => {
                acquisition.reporter().failed(&error);
                at_front.waiting = None;
                engine.pause(AGAIN).await?;
                continue;
            }
            Some(Some(answer)) => match granted(answer) {
                Ok(grant) => grant,
                Err(refused) => {
                    // The next caller must not go on with a future that has ended.
                    let ended = at_front.waiting.take();
                    if let (Refused::Done(_), Some(ended)) = (&refused, ended) {
                        // Nothing is left in the store.
                        ended.forget();
                    }
                    return Ok(Waited::Refused(refused));
                }
            },
            Some(None) => {
                at_front.waiting.take().into_iter().for_each(|waiting| waiting.forget());
                return Ok(Waited::NoQueue);
            }
            None => return Ok(Waited::Refused(last_heard(engine, queue))),
        };
        let Some(waiting) = at_front.waiting.take() else { continue };
        let (acquisition, asked) = waiting.granted(request.clone());
        match accept(engine, acquisition.clone(), grant, asked) {
            Ok(lease) => return Ok(Waited::Granted(lease, grant.contended)),
            Err(refused) if refused.is_permanent() => {
                engine.watchdog.release(acquisition);
                return Ok(Waited::Refused(refused));
            }
            Err(refused) => {
                refused.report(&acquisition, false);
                engine.watchdog.release(acquisition);
            }
        }
    }
}

fn hold(call: Entered, lease: Lease, front: Option<Front>, hand_overs: HandOvers) -> LockGuard {
    // Of a lock that several may hold, the next caller can get its own share at once.
    let front = front.filter(|_| !lease.request().terms.mode.is_shared());
    if let Some(front) = &front {
        front.queue().held_by(&lease);
    }
    LockGuard::new(call, lease).at_front(front, hand_overs)
}
