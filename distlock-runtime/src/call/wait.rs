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
//! A timeout, a shutdown or a saved result ends the wait. If nobody polls the caller at the front, a waiter goes on without the `Front`.
//!
//! | State | Owns | When it is dropped |
//! |---|---|---|
//! | `LocalWaiter` | a place in the local queue | the place is removed |
//! | `AtFront` | the `Front`, and the `StoreWait` | the next local waiter inherits both |
//! | `Claim` | a request that may have set the lock | the watchdog releases the lock |
//! | `StoreWait` | a place in the store's queue | the watchdog gives the place up |
//! | `Parked` | a lock or a place between two callers | the watchdog releases it, as it does after a second |
//! | `LockGuard` | the lock, and the `Front` if the lock is exclusive | the lock is handed over or released |

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{Either, select};

use super::claim::{Claim, NoLock, Refused, accept, granted};
use super::engine::{Engine, Entered};
use super::guard::LockGuard;
use crate::LockError;
use crate::clock::Time;
use crate::lease::Lease;
use crate::queue::{Front, HandOver, HandOvers, LONGEST_SILENCE, LocalQueue, LocalWaiter, PassedLock, StoreWait};
use crate::request::{Acquisition, Request};

/// A wait isn't shorter than this once the store is asked, so that a free lock is found in any case.
pub(super) const SHORTEST_WAIT: Duration = Duration::from_millis(100);

/// How often the caller at the front shows the others that somebody polls it.
const BEAT: Duration = Duration::from_millis(500);

/// How long a request may take, with the time that it takes to connect. Others of this process don't wait for longer.
const LONGEST_REQUEST: Duration = Duration::from_secs(5);

/// The longest pause between two requests to a store that has no queue.
const LONGEST_PAUSE: Duration = Duration::from_millis(300);

/// The pause after a failed request, where the caller goes on at once.
pub(super) const AGAIN: Duration = Duration::from_millis(50);

/// Waits for one lock.
///
/// # Cancel safety
///
/// If the future is dropped, its place goes to the next caller of this process, or is given up.
pub(super) async fn wait_for_one(
    call: Entered,
    acquisition: &Acquisition,
    wait: Duration,
) -> Result<LockGuard, NoLock> {
    let (engine, request, started) = (call.engine.clone(), &acquisition.request, Time::now());
    let until = started.saturating_add(request.terms.patience(wait));
    let waiter = engine.queues.join(request.keys.first());
    let queue = waiter.queue().clone();
    let front = match waiter.front_at_once(request.terms.mode) {
        Ok(front) => Some(front),
        // Box the slow paths to keep the future small.
        Err(waiter) => match Box::pin(reach_front(&engine, request, waiter, until)).await? {
            Reached::Front(front) => Some(front),
            Reached::Result(result) => return Err(NoLock::Done(result)),
            Reached::NobodyPolls => None,
            Reached::OutOfTime => return Err(out_of_time(&engine, &queue, acquisition, started)),
        },
    };
    let mut at_front = AtFront { front, waiting: None };
    let found = wait_at_front(call, acquisition, &queue, &mut at_front, (started, until)).await;
    if let Err(NoLock::Done(result)) = &found {
        queue.publish(result.clone());
    }
    found
}

/// Takes what the caller before has left, or else waits in the store's queue.
async fn wait_at_front(
    call: Entered,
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
                at_front.waiting = Some(waiting);
            }
        }
        None => {}
    }
    let mut until = until.max(started.saturating_add(SHORTEST_WAIT));
    if at_front.waiting.is_none() && queue.is_new() {
        queue.expect_within(LONGEST_REQUEST);
        match try_first(&engine, acquisition, (started, until)).await? {
            Ok(lease) => return Ok(hold(call, lease, at_front.front.take(), HandOvers::new(false, queue.waiting()))),
            Err(refused) => refused.tell(queue),
        }
        // The store has time to name the holder, also if nobody polled this call for long.
        until = until.max(Time::now().saturating_add(SHORTEST_WAIT));
    }
    let (lease, contended) = match Box::pin(wait_in_store(&engine, acquisition, queue, at_front, until)).await? {
        Waited::Granted(lease, contended) => (lease, contended),
        Waited::Refused(refused) => {
            refused.report(acquisition, true);
            return Err(refused.into_no_lock(request, started));
        }
        Waited::OutOfTime => return Err(out_of_time(&engine, queue, acquisition, started)),
        // Nobody can tell whether others wait elsewhere.
        Waited::NoQueue => {
            let has_front = at_front.front.is_some();
            (Box::pin(poll(&engine, acquisition, queue, has_front, (started, until))).await?, true)
        }
    };
    let hand_overs = HandOvers::new(contended, queue.waiting());
    Ok(hold(call, lease, at_front.front.take(), hand_overs))
}

/// What a caller has at the front of the queue. If it's dropped, the next caller goes on with the wait.
struct AtFront {
    front: Option<Front>,
    waiting: Option<StoreWait>,
}

impl Drop for AtFront {
    fn drop(&mut self) {
        if let (Some(front), Some(waiting)) = (self.front.take(), self.waiting.take()) {
            front.leave_place(waiting);
        }
    }
}

enum Reached {
    Front(Front),
    /// Another caller of this process has done the work.
    Result(Arc<str>),
    /// The caller at the front does nothing, since nobody polls it. That must not keep others from the store.
    NobodyPolls,
    OutOfTime,
}

/// Waits until the caller is at the front of this process's queue.
async fn reach_front(
    engine: &Engine,
    request: &Request,
    waiter: LocalWaiter,
    until: Time,
) -> Result<Reached, LockError> {
    let queue = waiter.queue().clone();
    let result = request.result_key().map(|_| queue.next_result());
    let front = waiter.front(request.terms.mode);
    let mut reached = pin!(async {
        let Some(result) = result else { return Reached::Front(front.await) };
        // In this order: the caller that has the result leaves the front at the same moment.
        match select(pin!(result), pin!(front)).await {
            Either::Left((result, _)) => Reached::Result(result),
            Either::Right((front, _)) => Reached::Front(front),
        }
    });
    while !queue.is_stuck() {
        let look = until.min(Time::now().saturating_add(LONGEST_SILENCE));
        if let Some(reached) = engine.until_or_closed(look, reached.as_mut()).await? {
            return Ok(reached);
        }
        if Time::now() >= until {
            return Ok(Reached::OutOfTime);
        }
    }
    Ok(Reached::NobodyPolls)
}

fn out_of_time(engine: &Engine, queue: &LocalQueue, acquisition: &Acquisition, started: Time) -> NoLock {
    let refused = queue.refusal(&engine.owner).map_or_else(Refused::out_of_time, Refused::from);
    refused.report(acquisition, true);
    refused.into_no_lock(&acquisition.request, started)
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

/// Asks once for locks that are probably free, as a call without `wait` does. That costs the store much less than its queue.
///
/// It overtakes nobody, because a lock goes to those who wait when it's released. Only after its holder has crashed can this be faster than the
/// first of them.
///
/// A refusal that is returned means that the call has to wait.
pub(super) async fn try_first(
    engine: &Arc<Engine>,
    acquisition: &Acquisition,
    (started, until): (Time, Time),
) -> Result<Result<Lease, Refused>, NoLock> {
    let request = &acquisition.request;
    let time = until.saturating_since(Time::now()).max(SHORTEST_WAIT) / 2;
    let mut claim = Claim::new(engine.clone(), acquisition.clone());
    match claim.ask_within(request.terms.command_timeout.min(time), Some(Duration::ZERO)).await {
        Err(refused) if refused.is_permanent() => {
            refused.report(acquisition, true);
            Err(refused.into_no_lock(request, started))
        }
        // The store says the same again when the call waits there. Then it is reported.
        answer => Ok(answer),
    }
}

enum Waited {
    /// With whether others wait for the lock.
    Granted(Lease, bool),
    Refused(Refused),
    OutOfTime,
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
        let new = || StoreWait::new(store, watchdog, Acquisition::waiting(request.clone()), queue);
        let waiting = at_front.waiting.get_or_insert_with(new);
        if at_front.front.is_some() {
            queue.expect_within(BEAT + LONGEST_SILENCE);
        }
        let look = until.min(Time::now().saturating_add(BEAT));
        let grant = match engine.until_or_closed(look, &mut *waiting).await? {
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
                    if let Refused::Done(_) = refused {
                        // Nothing is left in the store.
                        ended.into_iter().for_each(StoreWait::forget);
                    }
                    return Ok(Waited::Refused(refused));
                }
            },
            Some(None) => {
                at_front.waiting.take().into_iter().for_each(StoreWait::forget);
                return Ok(Waited::NoQueue);
            }
            None if Time::now() < until => continue,
            None => return Ok(Waited::OutOfTime),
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

/// Asks a store without a queue again and again.
async fn poll(
    engine: &Arc<Engine>,
    acquisition: &Acquisition,
    queue: &LocalQueue,
    has_front: bool,
    (started, until): (Time, Time),
) -> Result<Lease, NoLock> {
    let request = &acquisition.request;
    let mut pauses = request.terms.backoff.pauses();
    if queue.was_ours() || request.context.attempts() > 0 {
        // Callers of other processes get a chance to ask.
        engine.pause(pauses.jitter()).await?;
    }
    let expect = |time| {
        if has_front {
            queue.expect_within(time);
        }
    };
    // The call may have asked before, and what that has left is released meanwhile.
    let mut claim = Claim::new(engine.clone(), Acquisition::new(request.clone()));
    loop {
        expect(LONGEST_REQUEST);
        let asked = Time::now();
        let refused = match engine.until_or_closed(until, claim.ask(None)).await? {
            Some(Ok(lease)) => return Ok(lease),
            Some(Err(refused)) => refused,
            // That there was no time for an answer says nothing about the store. What was heard before does.
            None => queue.refusal(&engine.owner).map_or_else(Refused::out_of_time, Refused::from),
        };
        let now = Time::now();
        let last = now >= until || refused.is_permanent();
        refused.tell(queue);
        refused.report(acquisition, last);
        if last {
            return Err(refused.into_no_lock(request, started));
        }
        let pause = pauses.next(refused.remaining()).min(LONGEST_PAUSE + pauses.jitter()) + spread(&refused, asked);
        expect(pause + LONGEST_SILENCE);
        engine.pause(pause.min(until.saturating_since(now))).await?;
    }
}

/// A random part of the time that a refusal took. Callers that split the votes of several servers would otherwise do so again, and the
/// farther the servers are, the more often.
pub(super) fn spread(refused: &Refused, asked: Time) -> Duration {
    match refused {
        Refused::Held(_) => Time::now().saturating_since(asked).mul_f64(fastrand::f64()),
        Refused::Late | Refused::Done(_) | Refused::Failed(_) => Duration::ZERO,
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
