//! A call on its way to its locks, and the one way in which it asks the store for them.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;

use super::claim::{Admitted, Claim, NoLock, Refused};
use super::engine::ActiveCall;
use crate::LockError;
use crate::admission::Lane;
use crate::clock::Time;
use crate::lease::Lease;
use crate::queue::{LocalQueue, MAX_SILENCE};
use crate::request::{Acquisition, Request};
use crate::store::StoreError;

/// A wait isn't shorter than this once the store is asked, so that a free lock is found in any
/// case.
pub(super) const MIN_WAIT: Duration = Duration::from_millis(100);

/// How long a request may take, with the time that it takes to connect. Others of this process
/// don't wait for longer.
const MAX_REQUEST_TIME: Duration = Duration::from_secs(5);

/// How often the caller at the front shows the others that somebody polls it.
const HEARTBEAT: Duration = Duration::from_millis(500);

/// From this many callers on, each wakes less often, so that their wake-ups together stay cheap.
const CROWD: usize = 256;

pub(super) struct Acquiring<'a> {
    pub(super) claim: Claim,
    pub(super) call: ActiveCall,
    pub(super) acquisition: &'a Acquisition,
    pub(super) started: Time,
    /// The end of the call's `wait`. Without one, it is `started`.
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
        refused.report(self.acquisition, true);
        refused.into_no_lock(self.request(), self.started)
    }

    /// Returns the deadline, or a later time that leaves room for one more answer.
    pub(super) fn deadline_for_an_answer(&self) -> Time {
        self.deadline.max(Time::after(MIN_WAIT))
    }

    /// Tells the callers behind this one of a refusal.
    pub(super) fn share(&self, refused: &Refused) {
        match (&self.front, refused) {
            (Some(queue), Refused::Held(refusal)) => queue.refused(refusal),
            (Some(queue), Refused::Failed(error)) => queue.failed(error),
            _ => {}
        }
    }

    /// Tells the callers behind this one for how long they may hear nothing.
    pub(super) fn announce_request(&self) {
        if let Some(queue) = &self.front {
            queue.expect_within(MAX_REQUEST_TIME);
        }
    }

    /// Asks the store once, and waits for its answer `until` some time. `next_try` is that of
    /// [`Lock`](crate::store::Lock).
    pub(super) async fn attempt(
        &mut self,
        until: Time,
        next_try: Option<Duration>,
    ) -> Result<Option<Result<Lease, Refused>>, LockError> {
        let admitted = self.admit(Some(until)).await?;
        let engine = &self.call.engine;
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
            .until_or_closed(until, Box::pin(self.claim.ask(admitted, timeout, next_try)))
            .await
    }

    /// Gets the permit for one request. A call without `wait` has no time `until` which it waits
    /// for that.
    pub(super) async fn admit(&mut self, until: Option<Time>) -> Result<Admitted, LockError> {
        match self
            .call
            .engine
            .admission()
            .try_admit(&self.request().keys, self.call.lane)
        {
            Some(permit) => Ok(Ok(permit)),
            None => self.wait_for_admission(until).boxed().await,
        }
    }

    async fn wait_for_admission(&mut self, until: Option<Time>) -> Result<Admitted, LockError> {
        let engine = self.call.engine.clone();
        let admission = engine.admission();
        let request = self.request();
        let begin = Time::now();
        // A burst must not fail calls for free locks, however short their `wait` is.
        let burst = begin.saturating_add(2 * engine.defaults.command_timeout);
        loop {
            if let Some(outage) = admission.outage(&request.keys, self.call.lane) {
                if until.is_none() && request.settings.retry == 0 {
                    return Ok(Err(outage.error.into()));
                }
                self.call.begin_to_wait(request)?;
                self.call.lane = Lane::Backlog;
                self.share(&Refused::Failed(outage.error.clone()));
                // An attempt of `retry` takes as long as its request would, so the call outlasts
                // the same outages.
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
            let is_first = self.call.lane == Lane::New && request.context.attempts() == 0;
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

    /// Waits for an event until some time. Meanwhile, it shows the callers behind the front that
    /// this one is polled.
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
                // A store without shards may rely on being polled.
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
        }
    }

    /// Why a caller whose time is over hasn't got the lock.
    pub(super) fn last_refusal(&self, queue: &LocalQueue) -> Refused {
        match queue.refusal(&self.call.engine.owner) {
            Some(Ok(refusal)) => Refused::Held(refusal),
            Some(Err(error)) => Refused::Failed(error),
            None => Refused::out_of_time(),
        }
    }
}

pub(super) fn stretched(interval: Duration, callers: usize) -> Duration {
    interval
        * u32::try_from(callers / CROWD)
            .unwrap_or(u32::MAX)
            .clamp(1, 20)
}
