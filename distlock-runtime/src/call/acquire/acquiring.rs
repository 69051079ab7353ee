//! The state of a call while it acquires its locks, and the steps that all strategies share:
//! admission, one attempt, and waiting.
//!
//! `attempts.rs`, `front.rs`, `wait.rs` and `wait_all.rs` add the strategies as methods of
//! [`Acquiring`]. At the front of a local queue, a call has two duties to the waiters behind it. It
//! shares each refusal with them. And before it waits, it announces when it will act next, so that
//! they can tell whether it is still polled.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use super::claim::{Admitted, Claim, NoLock, Refused};
use crate::LockError;
use crate::admission::Lane;
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::call::engine::ActiveCall;
use crate::lease::Lease;
use crate::queue::{LocalQueue, MAX_SILENCE};
use crate::request::{Acquisition, Request};
use crate::store::StoreError;

/// The minimum time that a call waits for the store's reply, so that even a very short `wait` finds
/// a free lock.
pub(super) const MIN_WAIT: Duration = Duration::from_millis(100);

/// How long the local waiters allow for one request of the caller at the front, including the time
/// to connect.
const MAX_REQUEST_TIME: Duration = Duration::from_secs(5);

/// How often the caller at the front shows the local waiters that it is still polled.
const HEARTBEAT: Duration = Duration::from_millis(500);

/// The number of callers by which [`stretched`] scales an interval.
const CROWD: usize = 256;

/// A call that is acquiring its locks.
pub(super) struct Acquiring<'a> {
    pub(super) claim: Claim,
    pub(super) call: ActiveCall,
    /// The call's original acquisition, for reports. `claim` has the token that is in use.
    pub(super) acquisition: &'a Acquisition,
    pub(super) started: Time,
    /// The end of the call's `wait`. Equals `started` for a call without `wait`.
    pub(super) deadline: Time,
    /// The local queue, once the call is at its front.
    pub(super) front: Option<Arc<LocalQueue>>,
}

impl<'a> Acquiring<'a> {
    pub(super) fn new(
        call: ActiveCall,
        acquisition: &'a Acquisition,
        wait: Option<Duration>,
    ) -> Acquiring<'a> {
        let started = Time::now();
        let deadline = wait.map_or(started, |wait| {
            started.saturating_add(acquisition.request.settings.wait_budget(wait))
        });
        let claim = Claim {
            engine: call.engine.clone(),
            acquisition: acquisition.clone(),
            is_unsettled: false,
            expects_refusal: false,
            first_write: None,
        };

        Acquiring {
            claim,
            call,
            acquisition,
            started,
            deadline,
            front: None,
        }
    }

    pub(super) fn request(&self) -> &'a Arc<Request> {
        &self.acquisition.request
    }

    /// Reports the last refusal, and returns the call's error.
    pub(super) fn give_up(&self, refused: Refused) -> NoLock {
        refused.report_last(self.acquisition);
        refused.into_no_lock(&self.call.engine, self.request(), self.started)
    }

    /// Returns the deadline, or a later time that leaves room for one more reply.
    pub(super) fn deadline_for_an_answer(&self) -> Time {
        self.deadline.max(Time::after(MIN_WAIT))
    }

    /// Records a refusal in the local queue, for the waiters behind this call.
    pub(super) fn share(&self, refused: &Refused) {
        match (&self.front, refused) {
            (Some(queue), Refused::Held(refusal)) => queue.refused(refusal),
            (Some(queue), Refused::Failed(error)) => queue.failed(error),
            _ => {}
        }
    }

    /// Tells the local waiters that this call is about to wait for a reply.
    pub(super) fn announce_request(&self) {
        if let Some(queue) = &self.front {
            queue.expect_within(MAX_REQUEST_TIME);
        }
    }

    /// Gets a permit and sends one request. Returns `None` if `until` passes first, which says
    /// nothing about the lock or the store. For `next_try`, see [`Lock`](crate::store::Lock).
    pub(super) async fn try_acquire(
        &mut self,
        until: Time,
        next_try: Option<Duration>,
    ) -> Result<Option<Result<Lease, Refused>>, LockError> {
        let admitted = self.admit(Some(until)).await?;
        let engine = &self.call.engine;

        // No permit and no outage: the time ran out in the lane's queue.
        if admitted.is_err()
            && engine
                .admission()
                .outage(&self.request().keys, self.call.lane)
                .is_none()
        {
            return Ok(None);
        }

        self.announce_request();
        let timeout = self.request().settings.command_timeout;
        engine
            .until_or_closed(
                until,
                boxed(self.claim.acquire(admitted, timeout, next_try)),
            )
            .await
    }

    /// Gets the permit for one request. `until` is the deadline of a call with `wait`.
    pub(super) async fn admit(&mut self, until: Option<Time>) -> Result<Admitted, LockError> {
        match self
            .call
            .engine
            .admission()
            .try_admit(&self.request().keys, self.call.lane)
        {
            Some(permit) => Ok(Ok(permit)),
            None => boxed(self.wait_for_admission(until)).await,
        }
    }

    /// The slow path of [`admit`](Self::admit): waits for the end of an outage, and then for a free
    /// slot.
    async fn wait_for_admission(&mut self, until: Option<Time>) -> Result<Admitted, LockError> {
        let engine = self.call.engine.clone();
        let admission = engine.admission();
        let request = self.request();
        let begin = Time::now();

        // A first attempt may queue for a slot until this time, however short its `wait` is.
        // Otherwise a burst of calls would fail although their locks are free.
        let burst = begin.saturating_add(2 * engine.defaults.command_timeout);

        loop {
            if let Some(outage) = admission.outage(&request.keys, self.call.lane) {
                if until.is_none() && request.settings.retry == 0 {
                    return Ok(Err(outage.error.into()));
                }

                self.call.begin_to_wait(request)?;
                self.call.lane = Lane::Backlog;
                self.share(&Refused::Failed(outage.error.clone()));

                // With `retry`, an attempt waits for as long as its request would have taken to
                // fail. So the circuit breaker doesn't use up the retries faster than the outage
                // itself would.
                let until = until.unwrap_or(
                    begin.saturating_add(outage.latency.min(request.settings.command_timeout)),
                );
                if self
                    .wait_with_heartbeat(until, outage.ended(&request.settings, Lane::Backlog))
                    .await?
                    .is_none()
                {
                    return Ok(Err(admission
                        .outage(&request.keys, Lane::Backlog)
                        .unwrap_or(outage)
                        .error
                        .into()));
                }
            }

            self.call.begin_to_wait(request)?;
            let is_first = self.call.lane == Lane::New && request.attempts() == 0;
            let until = until
                .filter(|until| !is_first || *until > burst)
                .unwrap_or(burst);

            let why = match self
                .wait_with_heartbeat(until, admission.admit(&request.keys, self.call.lane))
                .await?
            {
                Some(Ok(permit)) => return Ok(Ok(permit)),
                Some(Err(_outage)) => continue,
                None if self.call.lane == Lane::Backlog => {
                    "the store was down, and earlier calls are still catching up"
                }
                None => "the store is overloaded: earlier requests are still queued",
            };
            return Ok(Err(StoreError::transient(why).into()));
        }
    }

    /// Waits for `event`. Returns `None` if `until` passes first. At the front of a local queue, it
    /// wakes regularly to show the waiters that this call is still polled.
    pub(super) async fn wait_with_heartbeat<F: Future>(
        &self,
        until: Time,
        event: F,
    ) -> Result<Option<F::Output>, LockError> {
        let engine = &self.call.engine;
        let mut event = pin!(event);
        loop {
            let mut wake_at = until;
            if let Some(queue) = &self.front {
                // The `wait` of a store without shards may have no timer, and rely on these polls.
                let has_timers = engine
                    .store
                    .shard(self.request().keys.first().as_str())
                    .is_some();
                let interval = if has_timers {
                    stretched(HEARTBEAT, engine.queues.len())
                } else {
                    HEARTBEAT
                };
                queue.expect_within(interval + MAX_SILENCE);
                wake_at = until.min(Time::after(interval));
            }

            let happened = engine.until_or_closed(wake_at, event.as_mut()).await?;
            if happened.is_some() || Time::now() >= until {
                return Ok(happened);
            }

            self.acquisition
                .reporter()
                .still_waiting(self.started.age());
        }
    }

    /// Returns the reason to report for a call that has timed out in `queue`.
    pub(super) fn last_refusal(&self, queue: &LocalQueue) -> Refused {
        match queue.refusal(&self.call.engine.owner) {
            Some(Ok(refusal)) => Refused::Held(refusal),
            Some(Err(error)) => Refused::Failed(error),
            None => Refused::out_of_time(),
        }
    }
}

/// Multiplies a wake-up interval by the number of callers in units of [`CROWD`], from 1 to 20. That
/// keeps the total cost of wake-ups low.
pub(super) fn stretched(interval: Duration, callers: usize) -> Duration {
    interval
        * u32::try_from(callers / CROWD)
            .unwrap_or(u32::MAX)
            .clamp(1, 20)
}
