//! Waits for one lock, first in the local queue and then, once at its front, in the store's queue.
//!
//! ```text
//! LocalWaiter ──▶ AtFront ─┬─ the lock was handed over ───────────────────────────────────┐
//!                          ├─ a new local queue: one plain attempt (Claim) ── granted ────┤
//!                          │                            │ refused                         ▼
//!                          └─ else, or with the ──▶ StoreWait ─────────────── granted ─▶ LockGuard
//!                             predecessor's place       │ the store has no queue          ▲
//!                                                    polling (Claim) ──────── granted ────┘
//! ```
//!
//! Most stores don't queue standbys, so a standby also polls (see `standby.rs`).
//!
//! The wait ends early on a timeout, a shutdown or a saved result. If the caller at the front is no
//! longer being polled, the other callers move to a new queue.
//!
//! The call can be cancelled in any state, because each state cleans up what it owns:
//!
//! | State | Owns | When it is dropped |
//! |---|---|---|
//! | `LocalWaiter` | a place in the local queue | the place is removed |
//! | `AtFront` | the `Front`, and the `StoreWait` | the next local waiter inherits both |
//! | `Claim` | the token of a request that may have acquired the lock | the watchdog releases the lock |
//! | `StoreWait` | the token of a place in the store's queue | the watchdog releases the place |
//! | `LockGuard` | the lock, and the `Front` if the lock is exclusive | the lock is handed over or released |

use std::sync::Arc;

use super::acquiring::{Acquiring, MIN_WAIT};
use super::attempts::FirstAttempt;
use super::claim::{NoLock, Refused, granted};
use crate::FencingToken;
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::call::engine::RETRY_PAUSE;
use crate::lease::{Lease, Leased, TokenGuard};
use crate::queue::{Front, HandOver, HandOvers, LocalQueue, LocalWaiter, StoreWait};
use crate::request::{Acquisition, Request};

impl Acquiring<'_> {
    /// Waits for one lock and acquires it.
    ///
    /// For an exclusive lock, this also returns the front of the local queue, which the holder
    /// occupies until it releases the lock.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, its place in the queue is either passed to the next caller in this
    /// process or released.
    pub(super) async fn wait_for_one(
        &mut self,
    ) -> Result<(Leased, Option<(Front, HandOvers)>), NoLock> {
        let request = self.request();
        let engine = &self.call.engine;

        if engine.has_max_waiters()
            && engine
                .admission()
                .try_admit(&request.keys, self.call.lane)
                .is_none()
        {
            // Reject the call before it allocates a local queue. Under overload, expensive
            // rejections would slow down the other calls.
            self.call.begin_to_wait(request)?;
        }

        let front = match self.join_queue().front_at_once(request.settings.mode) {
            Ok(front) => front,
            // Box the slow paths to keep the future small.
            Err(waiter) => match boxed(self.reach_front(waiter)).await? {
                Some(front) => front,
                None => return Ok((boxed(self.try_last()).await?, None)),
            },
        };

        let queue = self.front.insert(front.queue.clone()).clone();
        let mut at_front = AtFront {
            front: Some(front),
            waiting: None,
        };

        let acquired = self.wait_at_front(&queue, &mut at_front).await;

        // Share the saved result, so that the local waiters don't have to send their own requests.
        if let Err(NoLock::Done(result)) = &acquired {
            queue.publish(result.clone());
        }
        let (lease, hand_overs) = acquired?;

        // The holder of a shared lock doesn't stay at the front, so that the next caller can
        // acquire its own share immediately.
        if request.settings.mode.is_shared() {
            queue.share_granted();
            drop(at_front.front.take());
            return Ok((lease, None));
        }

        let front = at_front.front.take();
        if front.is_some() {
            queue.held_by(&lease.lease);
        }

        Ok((lease, front.zip(Some(hand_overs))))
    }

    fn join_queue(&self) -> LocalWaiter {
        let (queues, key) = (&self.call.engine.queues, self.request().keys.first());
        if self.skips_local_queue {
            queues.join_private(key)
        } else {
            queues.join(key)
        }
    }

    /// Acquires the lock through a hand-over from the previous caller, with one plain attempt, or
    /// through the store's queue.
    async fn wait_at_front(
        &mut self,
        queue: &Arc<LocalQueue>,
        at_front: &mut AtFront,
    ) -> Result<(Leased, HandOvers), NoLock> {
        let request = self.request();
        match at_front.front.as_ref().and_then(Front::take) {
            Some(HandOver::Lock(token, previous, hand_overs)) => {
                // A lock that this call can't use is dropped here, and the watchdog releases it.
                if let Some(lease) = take_over(request, token, &previous) {
                    return Ok((lease, hand_overs));
                }
            }
            Some(HandOver::StoreWait(waiting)) if waiting.take_for(request) => {
                at_front.waiting = Some(waiting);
            }
            _ => {}
        }

        // The lock has left this process, so the waiters' turns are no longer close.
        queue.cancel_prefetches();

        // Even a very short `wait` must allow enough time for a prompt reply from the store.
        self.deadline = self.deadline.max(self.started.saturating_add(MIN_WAIT));

        // Start with a plain attempt if the queue is new, because the lock is then usually
        // available. Do the same if the lock manager hasn't connected yet, because the plain
        // attempt waits for the connection.
        let is_connected = self.call.engine.admission().preflight.has_passed();
        if at_front.waiting.is_none() && (queue.is_new() || !is_connected) {
            if let FirstAttempt::Granted(lease) = self.try_first().await? {
                return Ok((lease, HandOvers::uncontended()));
            }
            // The deadline might already have passed if this call was polled late. Extend it if
            // necessary, so that the store has time to report who holds the lock.
            self.deadline = self.deadline_for_an_answer();
        }

        self.call.begin_to_wait(request)?;
        let (lease, is_contended) = boxed(self.wait_in_store(queue, &mut at_front.waiting)).await?;
        Ok((lease, HandOvers::new(is_contended, queue.waiting())))
    }

    /// Waits in the store's queue, resuming from `place` if it is set.
    ///
    /// Returns the lease, and whether other processes may be waiting for the lock.
    async fn wait_in_store(
        &mut self,
        queue: &Arc<LocalQueue>,
        place: &mut Option<StoreWait>,
    ) -> Result<(Leased, bool), NoLock> {
        let request = self.request();
        let engine = &self.call.engine;
        let reply_is_due = Time::after(request.settings.command_timeout);
        loop {
            let waiting = place.get_or_insert_with(|| {
                let acquisition = Acquisition::waiting(request.clone());
                StoreWait::new(engine.tokens(), acquisition, queue)
            });

            let Some(answer) = self
                .wait_with_heartbeat(self.deadline, waiting.answer())
                .await?
            else {
                // The lock may be available, so don't cut the request to join the queue short.
                if queue.refusal(&engine.owner, self.started).is_none()
                    && Time::now() < reply_is_due
                {
                    self.deadline = self.deadline_for_an_answer();
                    continue;
                }
                return Err(self.give_up(self.last_refusal(queue)));
            };

            // Clear `place`, so that the next caller doesn't inherit a completed future.
            let Some(ended) = place.take() else { continue };
            let grant = match answer.map(granted) {
                Some(Ok(grant)) => grant,
                Some(Err(Refused::Failed(error))) if error.is_unsettled() => {
                    let breaker = &engine.admission().breaker;
                    breaker.record(&request.keys, Some(&error));
                    queue.failed(&error);
                    self.acquisition.reporter().failed(&error);

                    // A release of this token may still be in flight, so discard the token and
                    // queue again with a new one.
                    drop(ended);
                    engine.pause(RETRY_PAUSE).await?;
                    continue;
                }
                Some(Err(refused)) => {
                    if let Refused::Done(_) = refused {
                        // There is nothing to clean up in the store.
                        ended.into_token().0.forget();
                    }
                    return Err(self.give_up(refused));
                }
                None => {
                    ended.into_token().0.forget();
                    let polling = if request.settings.is_standby {
                        boxed(self.stand_by(queue))
                    } else {
                        boxed(self.poll_store(queue))
                    };

                    // Without a queue, we can't tell whether other processes are waiting, so assume
                    // that they are.
                    return Ok((polling.await?, true));
                }
            };

            let (token, asked) = ended.into_token();
            self.claim
                .replace(token.locks().taken_over(request.clone()));
            self.claim.token = Some(token);
            let refused = match self.claim.accept(grant, asked) {
                Ok(lease) => return Ok((lease, grant.contended)),
                Err(refused) => refused,
            };

            // Release the lock, because the store granted it but this call can't use it.
            self.claim.undo();
            if refused.is_permanent() {
                return Err(self.give_up(refused));
            }
            refused.report(&self.claim.acquisition);
        }
    }
}

/// The front of the local queue, together with the caller's place in the store's queue.
///
/// Dropping this value hands the place over to the next local waiter.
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

/// Takes over the lock from the previous caller. Returns `None` if the lock's options don't suit
/// this call, or if too little of the lease remains.
fn take_over(request: &Arc<Request>, token: TokenGuard, previous: &Lease) -> Option<Leased> {
    let (settings, theirs) = (&request.settings, previous.settings());
    let fencing_token = previous.any_fencing_token().and_then(FencingToken::next);
    let is_alike = theirs.mode == settings.mode
        && theirs.ttl == settings.ttl
        && (fencing_token.is_some() || !settings.fencing_token);

    // An idempotent call can't take over a lock, because it has to check the store for a saved
    // result. A call with renewals turned off can't either, because the inherited lease would give
    // it less than its full `ttl` to run.
    if !is_alike || settings.idempotent.is_some() || !settings.watchdog {
        return None;
    }

    // The caller's transaction may have taken its snapshot while the previous call was running.
    // `hold` detects that by the lock's token, which therefore has to be new.
    if settings.transaction.is_some() && request.schema.is_some() {
        return None;
    }

    let locks = token.locks().taken_over(request.clone());
    token.take_over(locks, fencing_token, None)
}
