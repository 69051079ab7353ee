//! Calls that wait for a lock: in the queue of this process, and from its front on in the store's
//! queue.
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
//! A timeout, a shutdown or a saved result ends the wait. If nobody polls the caller at the front,
//! the others move to a new queue.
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

use futures_util::FutureExt;

use super::acquiring::{Acquiring, MIN_WAIT};
use super::claim::{NoLock, Refused, accept, granted};
use super::engine::{Engine, RETRY_PAUSE};
use crate::lease::Lease;
use crate::queue::{Front, HandOver, HandOvers, LocalQueue, PassedLock, StoreWait};
use crate::request::{Acquisition, Request};

impl Acquiring<'_> {
    /// Waits for one lock. Also returns the front of the local queue, if that goes on to the next
    /// caller when the lock is released.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, its place goes to the next caller of this process, or is given up.
    pub(super) async fn wait_for_one(
        &mut self,
    ) -> Result<(Lease, Option<(Front, HandOvers)>), NoLock> {
        let request = self.request();
        let engine = &self.call.engine;
        if engine.has_max_waiters()
            && engine
                .admission()
                .try_admit(&request.keys, self.call.lane)
                .is_none()
        {
            // This refuses the call before it has built a local queue. Under overload, refusals
            // take time from the other calls.
            self.call.begin_to_wait(request)?;
        }
        let front = match self
            .call
            .engine
            .queues
            .join(request.keys.first())
            .front_at_once(request.settings.mode)
        {
            Ok(front) => front,
            // Box the slow paths to keep the future small.
            Err(waiter) => self.reach_front(waiter).boxed().await?,
        };
        let queue = self.front.insert(front.queue.clone()).clone();
        let mut at_front = AtFront {
            front: Some(front),
            waiting: None,
        };
        let found = self.wait_at_front(&queue, &mut at_front).await;
        if let Err(NoLock::Done(result)) = &found {
            queue.publish(result.clone());
        }
        let (lease, hand_overs) = found?;
        // Of a lock that several may hold, the next caller can get its own share at once.
        let front = at_front
            .front
            .take()
            .filter(|_| !request.settings.mode.is_shared());
        if front.is_some() {
            queue.held_by(&lease);
        }
        Ok((lease, front.zip(Some(hand_overs))))
    }

    /// Takes what the caller before has left, or else waits in the store's queue.
    async fn wait_at_front(
        &mut self,
        queue: &Arc<LocalQueue>,
        at_front: &mut AtFront,
    ) -> Result<(Lease, HandOvers), NoLock> {
        let request = self.request();
        match at_front.front.as_ref().and_then(Front::take) {
            Some(HandOver::Lock(passed)) => {
                if let Some(taken) = take_over(&self.call.engine, request, passed) {
                    return Ok(taken);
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
        self.deadline = self.deadline.max(self.started.saturating_add(MIN_WAIT));
        if at_front.waiting.is_none() && queue.is_new() {
            if let Some(lease) = self.try_first().await? {
                return Ok((lease, HandOvers::new(false, queue.waiting())));
            }
            // The store has time to name the holder, also if nobody polled this call for long.
            self.deadline = self.deadline_for_an_answer();
        }
        self.call.begin_to_wait(request)?;
        let (lease, is_contended) = self
            .wait_in_store(queue, &mut at_front.waiting)
            .boxed()
            .await?;
        Ok((lease, HandOvers::new(is_contended, queue.waiting())))
    }

    /// Waits in the store's queue. Also returns whether others wait for the lock.
    async fn wait_in_store(
        &mut self,
        queue: &Arc<LocalQueue>,
        place: &mut Option<Box<StoreWait>>,
    ) -> Result<(Lease, bool), NoLock> {
        let request = self.request();
        let engine = &self.call.engine;
        loop {
            let waiting = place.get_or_insert_with(|| {
                let acquisition = Acquisition::waiting(request.clone());
                Box::new(StoreWait::new(
                    engine.store.clone(),
                    engine.watchdog.clone(),
                    acquisition,
                    queue,
                ))
            });
            let Some(answer) = self
                .wait_with_heartbeat(self.deadline, waiting.answer())
                .await?
            else {
                return Err(self.give_up(self.last_refusal(queue)));
            };
            // The next caller must not go on with a future that has ended.
            let Some(ended) = place.take() else { continue };
            let grant = match answer.map(granted) {
                Some(Ok(grant)) => grant,
                Some(Err(Refused::Failed(error))) if error.is_unsettled() => {
                    self.acquisition.reporter().failed(&error);
                    drop(ended);
                    engine.pause(RETRY_PAUSE).await?;
                    continue;
                }
                Some(Err(refused)) => {
                    if let Refused::Done(_) = refused {
                        // Nothing is left in the store.
                        ended.forget();
                    }
                    return Err(self.give_up(refused));
                }
                None => {
                    ended.forget();
                    // Without a queue, nobody can tell whether others wait elsewhere.
                    return Ok((Box::pin(self.poll_store(queue)).await?, true));
                }
            };
            let (acquisition, asked) = ended.granted(request.clone());
            let refused = match accept(engine, acquisition.clone(), grant, asked) {
                Ok(lease) => return Ok((lease, grant.contended)),
                Err(refused) => refused,
            };
            engine.watchdog.release(acquisition.clone());
            if refused.is_permanent() {
                return Err(self.give_up(refused));
            }
            refused.report(&acquisition, false);
        }
    }
}

/// What a caller has at the front of the queue. If it's dropped, the next caller goes on with the
/// wait.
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
fn take_over(
    engine: &Engine,
    request: &Arc<Request>,
    passed: PassedLock,
) -> Option<(Lease, HandOvers)> {
    let PassedLock {
        parked,
        progress,
        mode,
        ttl,
        fencing_token,
        hand_overs,
    } = passed;
    let settings = &request.settings;
    let remaining = progress.end().remaining();
    let is_alike = mode == settings.mode
        && ttl == settings.ttl
        && (fencing_token.is_some() || !settings.fencing_token);
    // An idempotent call first has to look for a saved result. Without renewals, the function would
    // have less than its ttl.
    if !is_alike || settings.idempotent.is_some() || !settings.watchdog || remaining < ttl / 2 {
        return None;
    }
    let acquisition = parked.take()?.taken_over(request.clone());
    Some((
        engine
            .watchdog
            .take_over(acquisition, fencing_token, progress),
        hand_overs,
    ))
}
