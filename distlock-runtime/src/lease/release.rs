//! Releases a token's locks. The owner and the watchdog send the same request, and pass its outcome to
//! the same record.

use std::borrow::Cow;
use std::future::poll_fn;
use std::mem::DropGuard;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::FutureExt;

use super::Lease;
use super::owner::TokenGuard;
use super::retry::{self, Round, Tick};
use super::state::{Action, Event, Stage};
use super::tokens::{TokenRef, Tokens};
use crate::admission::Lane;
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::base::sync::Mutex;
use crate::request::{Acquisition, CallResult, Fate};
use crate::store::{Answer, Lock, Released, Renewed, Store, StoreError};
use crate::types::options::Options;
use crate::{LostReason, events};

/// The reason why a holder couldn't release its lock.
pub(crate) enum NotReleased {
    Lost(LostReason),
    Failed(StoreError),
}

impl TokenGuard {
    /// Releases the locks of an ended `lease`, and saves `result` in the same request.
    ///
    /// The watchdog takes over if the request fails, if it hasn't ended by `until`, or if this future
    /// is dropped. A lock is renewed for as long as its result is unsaved.
    pub(crate) async fn release(
        self,
        lease: &Lease,
        result: Option<&Arc<CallResult>>,
        timeout: Duration,
        until: Time,
    ) -> Result<(), NotReleased> {
        // A call with several keys may have handed one of them over, and only the record knows that.
        let locks = match (result, lease.request().keys.len()) {
            (None, 1) => Cow::Borrowed(lease.acquisition()),
            _ => Cow::Owned(self.locks().saving(result.cloned())),
        };
        let Some(not_before) = self.begin_release(&locks, until) else {
            return Ok(());
        };

        let outcome = self.0.tokens.send(&locks, not_before, timeout).await;
        if let (Some(result), Ok(ReleaseOutcome { is_saved: true, .. })) = (result, &outcome) {
            result.settle(Fate::Saved);
        }
        let (token, action) = self.end_release(answer(&outcome));

        // If the watchdog has taken over, it may have released the locks first. A reply of "not held"
        // then doesn't mean that they were lost.
        let is_undisputed = result.is_none_or(|it| it.fate().is_undisputed());
        if action == Action::Stop && outcome.is_ok() && is_undisputed {
            return Ok(());
        }
        token.report(lease, &locks, outcome)
    }

    /// Records that the owner is about to give up `locks`. Returns the end of their `min_hold`, or
    /// `None` if the watchdog has taken over.
    pub(crate) fn begin_release(&self, locks: &Acquisition, until: Time) -> Option<Time> {
        let (now, has_result) = (Time::now(), locks.result().is_some());
        self.0.update(|entry| {
            if has_result {
                entry.carried = Some(Box::new(locks.clone()));
            }

            let action = entry.state.step(Event::Send { until, has_result }, now);
            (action == Action::Continue).then_some(entry.state.not_before)
        })
    }

    /// Records that the lock has been transferred to another token. A delayed acquisition could still
    /// set this one once the lock is free, and only a release finds out whether one is in flight.
    #[cfg(feature = "idempotent")]
    pub(crate) fn transferred(self) {
        self.end_release(retry::Answer::Unsettled);
    }

    fn end_release(self, answer: retry::Answer) -> (TokenRef, Action) {
        let token = DropGuard::dismiss(self.0);
        if answer == retry::Answer::Settled && token.record.entry.lock().is_unobserved() {
            return (token, Action::Continue);
        }

        let now = Time::now();
        let action = token.update(|entry| {
            let action = entry.state.step(Event::Sent(answer), now);
            if answer != retry::Answer::Failed {
                entry.renewal = None;
                entry.carried.take_if(|_| action == Action::Continue);
            }
            action
        });
        (token, action)
    }
}

impl TokenRef {
    /// Reports the outcome of the owner's release. `locks` are those of the lease's locks that it
    /// hasn't handed over.
    fn report(
        &self,
        lease: &Lease,
        locks: &Acquisition,
        outcome: Outcome,
    ) -> Result<(), NotReleased> {
        let outcome = outcome.map_err(|error| {
            lease.reporter().release_failed(&error);
            NotReleased::Failed(error)
        })?;

        lease.reporter().released(outcome.released);
        if outcome.released.held {
            return Ok(());
        }

        // After a failover, a hot key that this call has handed over is probably gone too.
        let all = lease.acquisition();
        for token in (0..all.request.keys.len()).map(|index| all.token_at(index)) {
            if !locks.has_token(token) {
                self.tokens.verify(token);
            }
        }

        let lost_key = locks.request.keys.at(outcome.lost_key);
        lease.was_lost(LostReason::Gone, all.request.keys.index_of(lost_key));
        Err(NotReleased::Lost(LostReason::Gone))
    }

    /// Makes one of the watchdog's attempts to release the locks.
    pub(super) async fn release(self) {
        let (state, locks) = {
            let entry = self.record.entry.lock();
            (entry.state, entry.locks.clone())
        };
        let (Stage::Releasing(retry) | Stage::Repeating(retry)) = state.stage else {
            return;
        };

        let attempt = self
            .tokens
            .admit_and_send(&locks, state.not_before, retry.expires);
        let attempt = AssertUnwindSafe(attempt).catch_unwind().await;
        let panicked = |_| (0, Err(StoreError::unanswered("the store panicked")));
        let (sent, outcome) = attempt.unwrap_or_else(panicked);

        let is_abandoned =
            self.step(Event::Answered(answer(&outcome), sent)) == Action::AwaitRecovery;
        let reporter = locks.reporter();
        let _ = events::contained(|| match outcome {
            _ if retry.round != Round::First => {}
            Ok(outcome) => reporter.cleaned_up(outcome.released),
            Err(_) if is_abandoned => reporter
                .left_to_expire("the store didn't confirm the release within the lock's `ttl`"),
            Err(error) => reporter.release_failed(&error),
        });

        // Neither a shutdown nor the watchdog's thread waits for the end of an outage.
        let breaker = &self.tokens.admission.breaker;
        if is_abandoned && breaker.recovery(&locks.request.keys).await {
            self.step(Event::Recovered);
        }
    }
}

impl Tokens {
    /// Waits for a permit until the locks would expire, even during an outage, and sends the release.
    /// Also returns when it was sent.
    ///
    /// This uses the lock manager's command timeout rather than the call's shorter one. Otherwise,
    /// releases would time out and be repeated for as long as a store stayed slow.
    async fn admit_and_send(
        &self,
        locks: &Acquisition,
        not_before: Time,
        expires: Time,
    ) -> (Tick, Outcome) {
        let admitted = self
            .admission
            .admit_when_up(&locks.request, Lane::Cleanup, |_| ());
        let Ok(_permit) = tokio::time::timeout(expires.remaining(), admitted).await else {
            return (0, Err(StoreError::transient("the store is down")));
        };

        // Box this future, so that a task that is only waiting for its permit stays small.
        let sent = self.tick();
        (
            sent,
            boxed(self.send(locks, not_before, self.admission.timeout)).await,
        )
    }

    /// Sends one release for all the locks. Before `not_before`, it sets them to expire at that time
    /// instead.
    ///
    /// Returns as soon as there is a reply for every lock, even if the store's future hasn't completed.
    /// The error is that of the first lock that the store couldn't release or didn't reply for.
    async fn send(
        &self,
        acquisition: &Acquisition,
        not_before: Time,
        timeout: Duration,
    ) -> Outcome {
        let locks = acquisition.locks(timeout);
        let tally = Mutex::new(Tally::new(locks.len()));
        let answer = |key: usize, answer| {
            let saves = locks.get(key).is_some_and(|lock| lock.save.is_some());
            tally.lock().add(key, saves, answer);
        };

        let mut releasing = if not_before != Time::default() && Time::now() < not_before {
            boxed(expire_after(
                not_before.remaining(),
                &*self.store,
                &locks,
                &answer,
            ))
        } else {
            self.store.release(&locks, &answer)
        };
        let outcome = poll_fn(|cx| {
            let is_over = releasing.as_mut().poll(cx).is_ready();
            tally.lock().outcome(is_over)
        });

        let outcome = outcome.await;
        let released = outcome.as_ref().map(|outcome| &outcome.released);
        self.admission
            .breaker
            .record_release(&acquisition.request.keys, released);
        outcome
    }
}

type Outcome = Result<ReleaseOutcome, StoreError>;

fn answer(outcome: &Outcome) -> retry::Answer {
    match outcome {
        Ok(outcome) if outcome.released.settled => retry::Answer::Settled,
        Ok(_) => retry::Answer::Unsettled,
        Err(_) => retry::Answer::Failed,
    }
}

/// The merged replies to a release.
#[derive(Clone)]
struct ReleaseOutcome {
    /// `held` and `settled` are each true only if they are true for every lock.
    released: Released,
    /// The index of the first lock that was reported as no longer held, or 0.
    lost_key: usize,
    /// Whether the result of the call was saved.
    is_saved: bool,
}

/// The replies received so far.
struct Tally {
    /// The number of locks that are still waiting for a reply.
    open: usize,
    outcome: Outcome,
}

/// Renews the locks one last time, so that they expire after `rest`. The replies are passed to
/// `answer` as if this were a release.
pub(crate) async fn expire_after(
    rest: Duration,
    store: &dyn Store,
    locks: &[Lock<'_>],
    answer: Answer<'_, Released>,
) {
    // A lock's `ttl` has a minimum, so round up if very little time is left.
    let ttl = rest.max(Options::MIN_TTL);
    let locks: Vec<_> = locks.iter().map(|lock| Lock { ttl, ..*lock }).collect();

    let renewed = |index, reply: Result<Renewed, StoreError>| {
        let held = match reply {
            Ok(renewed) => Ok(renewed == Renewed::Extended),
            // A revoked lock expires automatically.
            Err(error) if error.is_revoked() => Ok(false),
            Err(error) => Err(error),
        };
        answer(
            index,
            held.map(|held| Released {
                held,
                settled: true,
            }),
        );
    };
    store.renew(&locks, &renewed).await;
}

impl Tally {
    fn new(locks: usize) -> Tally {
        let released = Released {
            held: true,
            settled: true,
        };
        Tally {
            open: locks,
            outcome: Ok(ReleaseOutcome {
                released,
                lost_key: 0,
                is_saved: false,
            }),
        }
    }

    /// Returns the outcome once every lock has a reply, or the store's future `is_over`.
    fn outcome(&self, is_over: bool) -> Poll<Outcome> {
        match self.outcome {
            _ if self.open > 0 && !is_over => Poll::Pending,
            Ok(_) if self.open > 0 => Poll::Ready(Err(StoreError::unanswered(
                "the store didn't respond to one of the release requests",
            ))),
            _ => Poll::Ready(self.outcome.clone()),
        }
    }

    /// Merges in the reply for the lock at index `key`. `saves` is true if that lock carries the
    /// result.
    fn add(&mut self, key: usize, saves: bool, answer: Result<Released, StoreError>) {
        self.open = self.open.saturating_sub(1);
        match (answer, &mut self.outcome) {
            (Ok(released), Ok(outcome)) => {
                if outcome.released.held && !released.held {
                    outcome.lost_key = key;
                }
                outcome.is_saved |= saves && released.held;
                outcome.released.held &= released.held;
                outcome.released.settled &= released.settled;
            }
            (Err(error), outcome @ Ok(_)) => *outcome = Err(error.at(key)),
            (_, Err(_)) => {}
        }
    }
}
