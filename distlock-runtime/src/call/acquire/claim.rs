//! Sends one acquisition request, and tracks whether it may have left a lock in the store.
//!
//! A [`Claim`] is *unsettled* from just before a request is sent, until a reply proves that nothing
//! is there, or a lease takes the lock over. If it is dropped while unsettled, the watchdog
//! releases its token. So a cancelled call or a lost reply doesn't leave a lock behind.
//!
//! A retry keeps the token, so the store recognizes a lock that an earlier attempt has set. A token
//! that was released is never used again, because a delayed release could free the new lock.

use std::sync::Arc;
use std::time::Duration;

use super::busy::busy;
use crate::LockError;
use crate::admission::Permit;
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::call::at_most_once::FirstWrite;
use crate::call::engine::Engine;
use crate::events::Finality;
use crate::lease::{Lease, deadline};
use crate::request::{Acquisition, Request};
use crate::store::{Acquired, Grant, MarkChange, Refusal, StoreError, WILL_QUEUE};

/// The permit for an attempt, or the error with which the attempt fails unsent. The box keeps the
/// futures small.
pub(in crate::call) type Admitted = Result<Permit, Box<StoreError>>;

/// The locks that a call is asking for. Dropping it releases what a request may have left in the
/// store.
pub(in crate::call) struct Claim {
    pub(in crate::call) engine: Arc<Engine>,
    pub(in crate::call) acquisition: Acquisition,
    /// Whether a request may have set a lock that no lease is responsible for.
    pub(in crate::call) is_unsettled: bool,
    /// See [`Lock::expects_refusal`](crate::store::Lock).
    pub(in crate::call) expects_refusal: bool,
    /// The mark that the first request with this token has carried.
    pub(in crate::call) first_write: Option<Box<FirstWrite>>,
}

/// The reason why one attempt didn't get the locks.
pub(in crate::call) enum Refused {
    /// Somebody else holds one of the locks.
    Held(Refusal),
    /// The grant arrived after its lease had already ended.
    Late,
    /// The work was done before, and this is its saved result.
    Done(String),
    Failed(StoreError),
}

/// The final outcome of a call that doesn't get its locks.
pub(crate) enum NoLock {
    /// The work was done before, and this is its saved result.
    Done(Arc<str>),
    Failed(LockError),
}

impl From<LockError> for NoLock {
    fn from(error: LockError) -> NoLock {
        NoLock::Failed(error)
    }
}

impl Claim {
    /// Makes one attempt. `next_try` is how soon the caller retries after a refusal.
    ///
    /// If the lock is refused while an earlier call of this process is releasing it in the
    /// background, this waits for the release, and asks again.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped while a request is in flight, the claim stays unsettled.
    pub(in crate::call) fn acquire(
        &mut self,
        admitted: Admitted,
        timeout: Duration,
        next_try: Option<Duration>,
    ) -> impl Future<Output = Result<Lease, Refused>> {
        self.acquisition.request.count_attempt();

        // An async function would store its arguments twice.
        async move {
            let _permit = admitted.map_err(|error| Refused::Failed(*error))?;
            if !self.engine.admission().preflight.has_passed() {
                boxed(self.pass_preflight(timeout, next_try)).await?;
            }

            // Checked before the request is sent: the release may end between the store's refusal
            // and the arrival of that reply.
            let mut pending = self
                .engine
                .watchdog
                .pending
                .find(&self.acquisition.request.keys);

            // The request could arrive before the release, so wait first and save the refusal.
            if self.engine.store.may_overtake()
                && let Some(last) = pending.take()
            {
                boxed(
                    self.engine
                        .watchdog
                        .released(&self.acquisition.request, last),
                )
                .await;
            }

            match (self.send_acquisition(timeout, next_try).await, pending) {
                // A call that goes on to the queue gets the lock there.
                (Err(Refused::Held(_)), Some(last)) if next_try != WILL_QUEUE => {
                    boxed(
                        self.engine
                            .watchdog
                            .released(&self.acquisition.request, last),
                    )
                    .await;
                    self.send_acquisition(timeout, next_try).await
                }
                (answer, _) => answer,
            }
        }
    }

    /// Waits until a lazy lock manager has connected. A failure counts as that of the attempt.
    async fn pass_preflight(
        &self,
        timeout: Duration,
        next_try: Option<Duration>,
    ) -> Result<(), Refused> {
        let engine = &self.engine;
        // As a store does, keep a call that has a deadline from waiting for a slow connection.
        let until = match next_try {
            WILL_QUEUE => Time::after(timeout),
            _ => Time::FAR_FUTURE,
        };

        let connect = async { engine.until(until, engine.watchdog.connect()?).await };
        let error = match connect.await {
            Ok(Some(Ok(()))) => return Ok(()),
            Ok(Some(Err(error))) => error.nothing_done(),
            Ok(None) => {
                let text = format!(
                    "{:?} could not be connected to within {timeout:?}",
                    engine.store
                );
                return Err(Refused::Failed(StoreError::transient(text)));
            }
            Err(error) => StoreError::permanent(error.to_string()),
        };

        let keys = &self.acquisition.request.keys;
        engine.admission().breaker.record(keys, Some(&error));
        Err(Refused::Failed(error))
    }

    /// Sends one request, and updates `is_unsettled` from its reply.
    async fn send_acquisition(
        &mut self,
        timeout: Duration,
        next_try: Option<Duration>,
    ) -> Result<Lease, Refused> {
        // Set before the request is sent, because this future may be dropped at the `.await`.
        let was_unsettled = std::mem::replace(&mut self.is_unsettled, true);
        if !was_unsettled {
            self.acquisition.note_time();
        }

        let mark = self.first_mark(was_unsettled);

        // The store may set the lock at once, so the lease counts from before the request.
        let sent = Time::now();
        let mut locks = self.acquisition.locks(timeout);
        for lock in &mut *locks {
            lock.next_try = next_try;
            lock.expects_refusal = self.expects_refusal;
            lock.mark = mark.as_ref();
        }

        let answer = self.engine.store.acquire(&locks).await;
        self.engine
            .admission()
            .breaker
            .record(&self.acquisition.request.keys, answer.as_ref().err());
        self.engine.last_request.record(sent);

        let refused = match granted(answer) {
            Ok(grant) => {
                let lease = accept(&self.engine, self.acquisition.clone(), grant, sent);
                // A grant that isn't accepted has still set the lock.
                self.is_unsettled = lease.is_err();
                return lease;
            }
            Err(refused) => refused,
        };

        let is_unsettled = match &refused {
            Refused::Held(refusal) => refusal.unsettled,
            Refused::Failed(error) => error.is_unanswered(),
            Refused::Late | Refused::Done(_) => false,
        };
        // This reply says nothing about an earlier request, which may still be in flight.
        self.is_unsettled = was_unsettled || is_unsettled;

        // A release of this token may still be in flight, and would hit the next attempt.
        if matches!(&refused, Refused::Failed(error) if error.is_unsettled()) {
            self.replace(Acquisition::new(self.acquisition.request.clone()));
        }
        Err(refused)
    }

    /// Returns the mark that the next request carries, if that is the call's first one.
    fn first_mark(&mut self, was_unsettled: bool) -> Option<Arc<MarkChange>> {
        let request = &self.acquisition.request;
        let is_first = request.attempts() <= 1 && !was_unsettled;
        if !(request.settings.marks_with_lock && is_first && self.engine.store.carries_marks()) {
            return None;
        }

        self.first_write = FirstWrite::of(&self.engine, &self.acquisition);
        self.first_write.as_ref().map(|first| first.change.clone())
    }

    /// Has the watchdog release what a request may have left. The token must not be used again.
    pub(in crate::call) fn undo(&mut self) {
        let is_unsettled = std::mem::take(&mut self.is_unsettled);

        // A mark that stayed would put the key in doubt, although no body has started.
        if let Some(first) = self.first_write.take()
            && is_unsettled
            && first.change.is_sent()
        {
            return first.undo(self.engine.clone(), self.acquisition.clone());
        }

        if is_unsettled {
            self.engine.watchdog.release(self.acquisition.clone());
        }
    }

    /// Releases what the old token may have left, and continues with `acquisition`.
    pub(in crate::call) fn replace(&mut self, acquisition: Acquisition) {
        self.undo();
        self.acquisition = acquisition;
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.undo();
    }
}

/// Splits the store's reply into a grant or a refusal.
pub(in crate::call) fn granted(answer: Result<Acquired, StoreError>) -> Result<Grant, Refused> {
    Err(match answer {
        Ok(Acquired::Granted(grant)) => return Ok(grant),
        Ok(Acquired::Refused(refusal)) => Refused::Held(refusal),
        Ok(Acquired::Done(result)) => Refused::Done(result),
        Err(error) => Refused::Failed(error),
    })
}

/// Starts the lease of locks that were granted to a request sent at `sent`. Fails if the lease is
/// already over, or if the fencing token is missing. The caller then has to release the locks.
pub(in crate::call) fn accept(
    engine: &Engine,
    acquisition: Acquisition,
    grant: Grant,
    sent: Time,
) -> Result<Lease, Refused> {
    // An at-most-once call may still fail to write its mark, so its gate ends the streak instead.
    let settings = &acquisition.request.settings;
    if !settings.at_most_once {
        engine.end_failure_streak(acquisition.request.keys.first());
    }

    if Time::now() >= deadline(sent, settings.ttl) {
        return Err(Refused::Late);
    }

    if settings.fencing_token && grant.fencing_token.is_none() {
        return Err(Refused::Failed(StoreError::permanent(
            "the store has no fencing tokens",
        )));
    }

    Ok(engine
        .watchdog
        .watch(acquisition, grant.fencing_token, sent))
}

impl Refused {
    /// Returns the refusal of a call whose `wait` has ended without any reply.
    pub(in crate::call) fn out_of_time() -> Refused {
        Refused::Failed(StoreError::unanswered(
            "the server did not answer within the time to wait",
        ))
    }

    /// Returns whether a retry is pointless.
    pub(in crate::call) fn is_permanent(&self) -> bool {
        match self {
            Refused::Held(_) | Refused::Late => false,
            Refused::Done(_) => true,
            Refused::Failed(error) => !error.is_transient(),
        }
    }

    /// Returns the time that the other holder's lease has left, if known.
    pub(in crate::call) fn remaining(&self) -> Option<Duration> {
        if let Refused::Held(refusal) = self {
            Some(refusal.remaining)
        } else {
            None
        }
    }

    /// Reports a refusal after which the call may try again.
    pub(in crate::call) fn report(&self, acquisition: &Acquisition) {
        self.report_as(acquisition, Finality::Interim);
    }

    /// Reports the refusal with which the call gives up.
    pub(in crate::call) fn report_last(&self, acquisition: &Acquisition) {
        self.report_as(acquisition, Finality::Last);
    }

    fn report_as(&self, acquisition: &Acquisition, finality: Finality) {
        let reporter = acquisition.reporter();
        match self {
            Refused::Held(refusal) => reporter.refused(refusal, finality),
            Refused::Late => reporter.late_grant(),
            Refused::Done(_) => {}
            Refused::Failed(error) => reporter.failed(error),
        }
    }

    /// Converts the last refusal into the call's outcome.
    pub(in crate::call) fn into_no_lock(
        self,
        engine: &Engine,
        request: &Request,
        started: Time,
    ) -> NoLock {
        let key = |index| request.keys.at(index).to_string();
        // A caller that has only waited in the local queue has sent no request itself.
        let attempts = request.attempts().max(1);

        let source = match self {
            Refused::Held(refusal) => return busy(engine, request, &refusal, started.age()).into(),
            Refused::Done(result) => return NoLock::Done(result.into()),
            Refused::Failed(error) if error.is_foreign() => {
                return LockError::ForeignValue {
                    key: key(error.index()),
                    found: error.to_string(),
                }
                .into();
            }
            Refused::Failed(error) => error,
            Refused::Late => {
                StoreError::unanswered("the lock was granted only after its lease had ended")
            }
        };

        let key = request.keys.at(source.index());
        let error = engine.store_error(format!("acquire lock `{key}`"), attempts, source);
        engine.attribute_failure_to(key);
        error.into()
    }
}
