//! Waits for one lock: first in the local queue and then, from its front, in the store's queue.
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
//! Most stores offer a standby no queue, so it polls, too (`standby.rs`).
//!
//! A timeout, a shutdown or a saved result ends the wait. If nobody polls the caller at the front,
//! the others move to a new queue.
//!
//! The call can be cancelled in every state, because each state cleans up what it owns:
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

use super::acquiring::{Acquiring, MIN_WAIT};
use super::claim::{NoLock, Refused, accept, granted};
use crate::base::erased::boxed;
use crate::call::engine::{Engine, RETRY_PAUSE};
use crate::lease::Lease;
use crate::queue::{Front, HandOver, HandOvers, LocalQueue, PassedLock, StoreWait};
use crate::request::{Acquisition, Request};

impl Acquiring<'_> {
    /// Waits for one lock. For an exclusive lock, also returns the front of the local queue, which
    /// the holder keeps until its release.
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
            // Refuse the call before it allocates a local queue. Under overload, the cost of
            // refusals slows down the other calls.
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
            Err(waiter) => boxed(self.reach_front(waiter)).await?,
        };

        let queue = self.front.insert(front.queue.clone()).clone();
        let mut at_front = AtFront {
            front: Some(front),
            waiting: None,
        };

        let acquired = self.wait_at_front(&queue, &mut at_front).await;

        // The local waiters get the saved result without a request of their own.
        if let Err(NoLock::Done(result)) = &acquired {
            queue.publish(result.clone());
        }
        let (lease, hand_overs) = acquired?;

        // The holder of a shared lock leaves the front, so that the next caller can acquire its own
        // share at once.
        if request.settings.mode.is_shared() {
            drop(at_front.front.take());
            return Ok((lease, None));
        }

        let front = at_front.front.take();
        if front.is_some() {
            queue.held_by(&lease);
        }

        Ok((lease, front.zip(Some(hand_overs))))
    }

    /// Gets the lock from the predecessor, by one plain attempt, or from the store's queue.
    async fn wait_at_front(
        &mut self,
        queue: &Arc<LocalQueue>,
        at_front: &mut AtFront,
    ) -> Result<(Lease, HandOvers), NoLock> {
        let request = self.request();
        match at_front.front.as_ref().and_then(Front::take) {
            Some(HandOver::Lock(passed)) => {
                // A lock that doesn't suit this call is dropped here, and the watchdog releases it.
                if let Some(taken) = take_over(&self.call.engine, request, passed) {
                    return Ok(taken);
                }
            }
            Some(HandOver::StoreWait(waiting, parked)) => {
                // The watchdog has given the place up if this call came too late.
                let is_ours = parked.take().is_some();
                if is_ours && waiting.suits(request) {
                    at_front.waiting = Some(Box::new(waiting));
                }
            }
            None => {}
        }

        // Even a very short `wait` has to leave time for one reply of the store.
        self.deadline = self.deadline.max(self.started.saturating_add(MIN_WAIT));

        // In a new queue, nothing is known about the lock, and it is usually free. The plain
        // attempt is also the one that waits for the preflight.
        let is_connected = self.call.engine.admission().preflight.has_passed();
        if at_front.waiting.is_none() && (queue.is_new() || !is_connected) {
            if let Some(lease) = self.try_first().await? {
                return Ok((lease, HandOvers::uncontended()));
            }
            // Leave the store time to name the holder, even if this call wasn't polled until after
            // its deadline.
            self.deadline = self.deadline_for_an_answer();
        }

        self.call.begin_to_wait(request)?;
        let (lease, is_contended) = boxed(self.wait_in_store(queue, &mut at_front.waiting)).await?;
        Ok((lease, HandOvers::new(is_contended, queue.waiting())))
    }

    /// Waits in the store's queue. Continues with `place`, if it is set. Also returns whether other
    /// processes may wait for the lock.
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

            // Take the place out, so that the next caller doesn't inherit a completed future.
            let Some(ended) = place.take() else { continue };
            let grant = match answer.map(granted) {
                Some(Ok(grant)) => grant,
                Some(Err(Refused::Failed(error))) if error.is_unsettled() => {
                    self.acquisition.reporter().failed(&error);
                    // A release of this token may still be in flight. Give it up, and queue again
                    // with a new one.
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
                    let polling = if request.settings.is_standby {
                        boxed(self.stand_by(queue))
                    } else {
                        boxed(self.poll_store(queue))
                    };

                    // Without a queue, nobody can tell whether other processes wait. Assume that
                    // they do.
                    return Ok((polling.await?, true));
                }
            };

            let (acquisition, asked) = ended.granted(request.clone());
            let refused = match accept(engine, acquisition.clone(), grant, asked) {
                Ok(lease) => return Ok((lease, grant.contended)),
                Err(refused) => refused,
            };

            // The store has granted the lock, but this call can't use it.
            engine.watchdog.release(acquisition.clone());
            if refused.is_permanent() {
                return Err(self.give_up(refused));
            }
            refused.report(&acquisition);
        }
    }
}

/// The front of the local queue, and the caller's place in the store's queue. Dropping it hands the
/// place over to the next local waiter.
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

/// Takes over the predecessor's lock, if it has the options that this call needs, and enough time
/// left.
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
    // An idempotent call has to ask the store for a saved result. Without renewals, the function
    // would get less than its ttl.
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
