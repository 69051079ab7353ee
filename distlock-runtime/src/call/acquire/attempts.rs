//! Acquisition by plain requests, without a place in the store's queue: the retries of a call
//! without `wait`, the first attempt of a call with `wait`, and polling for a store that has no
//! queue.

use std::time::Duration;

use super::acquiring::{Acquiring, MIN_WAIT};
use super::claim::{NoLock, Refused};
use crate::admission::Lane;
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::call::engine::RETRY_PAUSE;
use crate::lease::Lease;
use crate::queue::{LocalQueue, MAX_SILENCE};
use crate::request::Acquisition;
use crate::store::WILL_QUEUE;

/// The longest pause between two attempts of a call with `wait`.
const MAX_PAUSE: Duration = Duration::from_millis(300);

/// The shortest timeout of a first attempt after an idle period, however short the call's `wait` is. The
/// store may have to log in again or rediscover its nodes.
const MIN_TIMEOUT_AFTER_IDLING: Duration = Duration::from_secs(1);

impl Acquiring<'_> {
    /// Retries with backoff until the locks are granted, the attempts are used up, or the refusal
    /// is permanent.
    pub(super) async fn with_retries(&mut self) -> Result<Lease, NoLock> {
        let request = self.request();
        let mut pauses = None;
        let mut asked = self.started;

        loop {
            let admitted = self.admit(None).await?;
            let refused = match self
                .claim
                .acquire(
                    admitted,
                    request.settings.command_timeout,
                    request.next_try(),
                )
                .await
            {
                Ok(lease) => return Ok(lease),
                Err(refused) => refused,
            };

            if request.attempts() > request.settings.retry || refused.is_permanent() {
                return Err(self.give_up(refused));
            }
            refused.report(self.acquisition);

            let pause = pauses
                .get_or_insert_with(|| request.settings.backoff.pauses())
                .next(refused.remaining());
            self.call
                .engine
                .pause(pause + jitter(&refused, asked))
                .await?;
            asked = Time::now();
        }
    }

    /// Makes one plain attempt, which costs the store much less than its queue if the locks are
    /// free. Returns `None` if the call has to queue.
    ///
    /// This doesn't overtake waiters, because a release gives the lock to the first of them. Only
    /// after a holder has crashed can this attempt win against them.
    pub(super) async fn try_first(&mut self) -> Result<Option<Lease>, NoLock> {
        let timeout = self.first_timeout();
        let admitted = self.admit(Some(self.deadline)).await?;
        self.announce_request();
        let was_sent = admitted.is_ok();

        match self.claim.acquire(admitted, timeout, WILL_QUEUE).await {
            Ok(lease) => Ok(Some(lease)),
            Err(refused) if refused.is_permanent() || !was_sent => Err(self.give_up(refused)),
            Err(failure @ Refused::Failed(_)) => boxed(self.repeat_until_answered(failure)).await,
            Err(refused) => Ok(self.must_wait(&refused)),
        }
    }

    /// Returns the timeout of the first attempt. It normally leaves half of the `wait` for a retry.
    fn first_timeout(&self) -> Duration {
        let mut timeout = self.deadline.saturating_since(self.started).max(MIN_WAIT) / 2;
        if self.call.engine.last_request.is_idle_at(self.started) {
            timeout = timeout.max(MIN_TIMEOUT_AFTER_IDLING);
        }
        timeout.min(self.request().settings.command_timeout)
    }

    /// Retries a failed first attempt with the same token, until the store replies. With a new
    /// token, the call might wait for a lock that its own delayed request has set.
    async fn repeat_until_answered(
        &mut self,
        mut failure: Refused,
    ) -> Result<Option<Lease>, NoLock> {
        // The timeout may have been caused by a stall of this process, so retry at least once.
        let until = self.deadline_for_an_answer();
        let mut pause = Duration::ZERO;
        while !failure.is_permanent() && Time::now() < until {
            self.call.begin_to_wait(self.request())?;
            self.share(&failure);
            failure.report(self.acquisition);

            let jittered = pause.mul_f64(0.5 + fastrand::f64() / 2.0);
            self.call
                .engine
                .pause(jittered.min(until.remaining()))
                .await?;
            pause = (2 * pause).clamp(RETRY_PAUSE, MAX_PAUSE);

            match self.try_acquire(until, WILL_QUEUE).await? {
                Some(Ok(lease)) => return Ok(Some(lease)),
                Some(Err(refused @ (Refused::Failed(_) | Refused::Done(_)))) => {
                    failure = refused;
                }
                Some(Err(refused)) => return Ok(self.must_wait(&refused)),
                None => {
                    return Err(failure.into_no_lock(
                        &self.call.engine,
                        self.request(),
                        self.started,
                    ));
                }
            }
        }

        Err(self.give_up(failure))
    }

    /// Ends the first attempt after a refusal, and returns `None`. The refusal isn't reported,
    /// because the store repeats it when the call queues.
    fn must_wait(&mut self, refused: &Refused) -> Option<Lease> {
        self.claim.undo();
        self.share(refused);
        None
    }

    /// Polls a store that has no queue, with backoff, until the lock is granted or the deadline has
    /// passed.
    pub(super) async fn poll_store(&mut self, queue: &LocalQueue) -> Result<Lease, NoLock> {
        let request = self.request();
        let mut pauses = request.settings.backoff.pauses();

        if queue.was_ours() || request.attempts() > 0 {
            // This process has just held or asked for the lock. Give other processes a chance to
            // ask.
            self.call.engine.pause(pauses.jitter()).await?;
        }

        // Use a new token: the watchdog may still be releasing the token of an earlier attempt.
        self.claim.replace(Acquisition::new(request.clone()));

        loop {
            let asked = Time::now();
            self.call.lane = Lane::Waiter;
            let refused = match self.try_acquire(self.deadline, None).await? {
                Some(Ok(lease)) => return Ok(lease),
                Some(Err(refused)) => refused,
                None => self.last_refusal(queue),
            };

            let now = Time::now();
            self.share(&refused);
            if now >= self.deadline || refused.is_permanent() {
                return Err(self.give_up(refused));
            }
            refused.report(self.acquisition);

            let pause = pauses
                .next(refused.remaining())
                .min(MAX_PAUSE + pauses.jitter())
                + jitter(&refused, asked);
            queue.expect_within(pause + MAX_SILENCE);
            self.call
                .engine
                .pause(pause.min(self.deadline.saturating_since(now)))
                .await?;
        }
    }
}

/// Returns a random part of a refusal's latency, to add to the backoff. Callers that have split the
/// votes of a quorum would otherwise collide again, and more often the farther away the servers
/// are.
fn jitter(refused: &Refused, asked: Time) -> Duration {
    match refused {
        Refused::Held(_) => asked.age().min(MAX_PAUSE).mul_f64(fastrand::f64()),
        Refused::Late | Refused::Done(_) | Refused::Failed(_) => Duration::ZERO,
    }
}
