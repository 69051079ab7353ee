//! Waits to reach the front of the local queue, and replaces the queue if the caller at the front
//! is no longer being polled.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};

use super::acquiring::{Acquiring, MIN_WAIT, stretched};
use super::claim::{NoLock, Refused};
use super::result_poll::result_for_queue;
use crate::admission::Lane;
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::call::engine::Engine;
use crate::queue::{Front, LocalWaiter, MAX_SILENCE};
use crate::request::{Request, key_only};
use crate::store::Refusal;

/// How long a queue must be stuck before it is abandoned. If the whole runtime has stalled, the
/// caller at the front needs a moment to start running again.
const GRACE: Duration = Duration::from_millis(250);

impl Acquiring<'_> {
    /// Waits until the caller reaches the front of the local queue.
    ///
    /// Returns early if the deadline passes, a shutdown rejects the caller, or a saved result
    /// arrives. Returns `None` if the deadline passes without any sign that the lock is unavailable.
    pub(super) async fn reach_front(
        &mut self,
        mut waiter: LocalWaiter,
    ) -> Result<Option<Front>, NoLock> {
        let request = self.request();
        self.call.begin_to_wait(request)?;

        let engine = &self.call.engine;
        loop {
            // In a new queue, the caller at the front has only just sent its first request. Allow
            // time for the reply even if little of `wait` is left. Otherwise, this call would have
            // to send its own request.
            let queue = waiter.queue.clone();
            if queue.refusal(&engine.owner, self.started).is_none() {
                self.deadline = self.deadline_for_an_answer();
            }

            let grace = GRACE.min(self.deadline.saturating_since(self.started) / 2);
            let mut waiting = pin!(front_or_result(engine, request, waiter));
            let mut was_stuck = false;
            let interval = stretched(MAX_SILENCE, queue.waiting());

            loop {
                let is_stuck = queue.is_stuck();
                // Abandon the queue only if it is stuck at two checks that are `grace` apart.
                if is_stuck && was_stuck {
                    queue.abandon();
                }
                was_stuck = is_stuck;

                let wake_at =
                    self.deadline
                        .min(Time::after(if is_stuck { grace } else { interval }));
                match engine.until_or_closed(wake_at, waiting.as_mut()).await? {
                    Some(Some(reached)) => return reached.map(Some),
                    _ if Time::now() >= self.deadline => {
                        if queue.refusal(&engine.owner, self.started).is_none() {
                            return Ok(None);
                        }
                        let refused = boxed(self.with_name(self.last_refusal(&queue))).await;
                        return Err(self.give_up(refused));
                    }
                    // This waiter or another one has abandoned the queue, so join its replacement.
                    Some(None) => break,
                    None => {}
                }
            }

            waiter = engine.queues.join(request.keys.first());
        }
    }

    /// Looks up the name of the lock's holder if `refused` doesn't include it.
    ///
    /// The name is missing when the call is queued behind a standby in this process, because a
    /// standby's polls only check that the lock is still held.
    async fn with_name(&self, refused: Refused) -> Refused {
        if !matches!(&refused, Refused::Held(refusal) if !refusal.has_name()) {
            return refused;
        }

        let (engine, keys) = (&self.call.engine, &self.request().keys);
        let Some(_permit) = engine.admission().try_admit(keys, Lane::Waiter) else {
            return refused;
        };
        let status = engine
            .store
            .status(key_only(keys.first().as_str(), MIN_WAIT));
        let Ok(Some(Ok(status))) = engine.until(Time::after(MIN_WAIT), status).await else {
            return refused;
        };

        let Some((holder, others)) = status.holders.split_first() else {
            return refused;
        };
        let remaining = holder.remaining.or(refused.remaining()).unwrap_or_default();
        let refusal = Refusal::by_several(&holder.owner, others.len(), remaining);
        Refused::Held(refusal.revoked_if(holder.is_revoked))
    }
}

/// Waits to reach the front, or for a saved result. Returns `None` if the queue is abandoned.
async fn front_or_result(
    engine: &Engine,
    request: &Request,
    waiter: LocalWaiter,
) -> Option<Result<Front, NoLock>> {
    let queue = waiter.queue.clone();
    // Poll for the result first. A call publishes its result and vacates the front at the same
    // time, so both futures may be ready.
    match select(
        pin!(result_for_queue(engine, request, &queue)),
        pin!(waiter.front(request.settings.mode)),
    )
    .await
    {
        Either::Left((no_lock, _)) => Some(Err(no_lock)),
        Either::Right((front, _)) => front.map(Ok),
    }
}
