//! Decides whether the function of an at-most-once call may start.
//!
//! Because `recover` borrows the function's parameters, the gate runs inside the call's future,
//! just before the function's body:
//!
//! ```text
//! while gate.needs_recovery().await? {
//!     if let Some(found) = RECOVER.await? && gate.accept_found() {
//!         return Ok(found);
//!     }
//! }
//! gate.open()?;
//! BODY
//! ```
//!
//! If a function has several attributes, all of their gates write their marks before any gate
//! opens. That way, one gate can reject the call without leaving another gate's key in doubt.

use std::fmt;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{BoxFuture, ready, select};

use super::attempt::MarkedAttempt;
use super::format::StoredMark;
use super::slot::DatedMark;
use super::state::Start;
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::call::nested::frames;
use crate::call::{Engine, LeaseCell, Purpose, Started, Verdict, finishers};
use crate::store::StoreError;
use crate::types::error::invalid;
use crate::types::options::Settings;
use crate::{Lease, LockError, LostReason, events};

/// The pause before `recover` is called again.
const RECOVERY_PAUSE: Duration = Duration::from_secs(1);

/// The minimum time between the starts of two runs of `recover`. A store that rounds a mark's age
/// can keep reporting that `settle` is almost over.
const MIN_RECOVERY_INTERVAL: Duration = Duration::from_millis(100);

/// The check that an at-most-once call must pass before its function starts.
pub struct Gate {
    /// The call that this gate belongs to. Outside of a call, the cell is empty and the gate never
    /// opens.
    call: LeaseCell,
    is_blocking: bool,
    /// Set if the call has `on_drop = finish`.
    started: Option<Started>,
    /// Whether the function borrows from its caller. If the caller is dropped, such a function can
    /// only finish if an enclosing future keeps it running.
    is_borrowing: bool,
    /// The mark for which `recover` was last called.
    asked: Option<Box<Question>>,
    /// Whether this call has already run `recover` because the saved result is unreadable.
    has_asked_for_unreadable: bool,
}

impl fmt::Debug for Gate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Gate")
            .field("asked", &self.asked)
            .finish_non_exhaustive()
    }
}

/// One call of `recover`, for the mark of an earlier attempt.
#[derive(Debug)]
struct Question {
    earlier: DatedMark,
    /// How much of `settle` was left just before `recover` started. Unless this is zero, the
    /// earlier attempt's effect might not have been visible yet, so a `None` from `recover` proves
    /// nothing.
    left: Duration,
    /// When `left` was measured.
    at: Time,
    /// The error that the call must fail with, if `recover` found a result that belongs to a
    /// different request.
    refusal: Option<LockError>,
}

impl Gate {
    pub(crate) fn new(call: LeaseCell) -> Gate {
        Gate {
            call,
            is_blocking: false,
            started: None,
            is_borrowing: false,
            asked: None,
            has_asked_for_unreadable: false,
        }
    }

    /// Configures the gate for a function that isn't async.
    pub(crate) fn blocking(self) -> Gate {
        Gate {
            is_blocking: true,
            ..self
        }
    }

    /// Lets `recover` keep running if the call is dropped after `recover` has started.
    #[must_use]
    pub fn finishing(self, started: &Started) -> Gate {
        Gate {
            started: Some(started.clone()),
            ..self
        }
    }

    /// Configures the gate for a function that borrows from its caller.
    ///
    /// The gate logs a warning unless an enclosing future would keep the function running after its
    /// caller is dropped.
    #[must_use]
    pub fn borrowing(self) -> Gate {
        Gate {
            is_borrowing: true,
            ..self
        }
    }

    /// Returns whether the caller has to run `recover` before the function can start.
    ///
    /// If this method returns `true`, run `recover` and then call the method again. Once the store
    /// has confirmed the mark, the method returns `false`.
    ///
    /// # Errors
    ///
    /// Returns an error if the function must not start.
    pub fn needs_recovery(&mut self) -> BoxFuture<'_, Result<bool, LockError>> {
        let is_marked = self.attempt().map(|attempt| attempt.state().is_marked());
        match is_marked {
            Ok(true) => boxed(ready(Ok(false))),
            Ok(false) => boxed(self.mark_or_ask()),
            Err(_) => boxed(ready(self.ask_for_unreadable())),
        }
    }

    /// Implements `needs_recovery` for a key whose result can't be read. `recover` runs once, and
    /// the gate never opens.
    fn ask_for_unreadable(&mut self) -> Result<bool, LockError> {
        let unreadable = self.call.get().and_then(|held| held.unreadable.as_ref());
        let error = unreadable.ok_or_else(outside_of_call)?.error();
        if std::mem::replace(&mut self.has_asked_for_unreadable, true) {
            self.refuse_call();
            return Err(error);
        }

        self.set_recovering(true);
        self.tell_finishers();
        Ok(true)
    }

    /// Implements `needs_recovery` for an attempt whose mark isn't confirmed yet.
    async fn mark_or_ask(&mut self) -> Result<bool, LockError> {
        let mut answered = self.asked.take();
        let attempt = self.attempt()?;
        attempt.state().recovery_ended();

        let deciding = async {
            if let Some(question) = &mut answered
                && let Some(refusal) = question.refusal.take()
            {
                boxed(attempt.reopen_doubt(&question.earlier.mark)).await;
                return Err(refusal);
            }

            // If `recover` ran before `settle` had passed, it may have missed an effect that wasn't
            // visible yet, and has to run again. Don't start that run if the caller has dropped the
            // call. If `recover` ran after `settle`, its answer is conclusive, so even a dropped
            // call continues in order to clear the mark.
            if answered.as_ref().is_some_and(|it| !it.left.is_zero()) {
                self.set_recovering(false);
                self.ensure_awaited(attempt)?;
            }

            let asked = decide(attempt, answered).await?;
            if asked.is_some() {
                self.ensure_awaited(attempt)?;
                self.set_recovering(true);
                self.tell_finishers();
            }
            Ok(asked)
        };

        let asked = self.run_step(attempt, boxed(deciding)).await?;
        if asked.is_some() {
            attempt.state().recovery_started();
        }
        self.asked = asked;
        Ok(self.asked.is_some())
    }

    /// Runs a step that sends requests to the store. If the step fails, the call is rejected.
    async fn run_step<T: Send>(
        &self,
        attempt: &MarkedAttempt,
        step: BoxFuture<'_, Result<T, LockError>>,
    ) -> Result<T, LockError> {
        let outcome = if self.is_blocking {
            let outcome = boxed(attempt.slot.engine.with_io(step)).await;
            outcome.and_then(|outcome| outcome)
        } else {
            step.await
        };

        outcome.inspect_err(|_| self.refuse_call())
    }

    /// Returns whether the call may return the result that `recover` has just found.
    ///
    /// If the result belongs to a different request, this returns `false`, and the next call to
    /// `needs_recovery` fails.
    pub fn accept_found(&mut self) -> bool {
        let attempt = self.call.get().and_then(|held| held.attempt.as_deref());
        let (Some(attempt), Some(question)) = (attempt, &mut self.asked) else {
            return true;
        };

        // Make sure that the earlier attempt was for the same request as this call. The `question`
        // function normally verifies this, but skips marks that have `is_checked` set.
        if question.earlier.mark.is_checked {
            question.refusal = settle_for(attempt, &question.earlier).err();
        }
        question.refusal.is_none()
    }

    /// Checks that the key's mark, if there is one, belongs to the same request as this call.
    ///
    /// When a function has several attributes and one attribute's `recover` finds a result, this
    /// check runs for the attributes below it.
    ///
    /// # Errors
    ///
    /// Returns an error if the mark belongs to a different request, because the result may then
    /// belong to that request too. Also returns an error if the store fails.
    pub fn ensure_same_request(self) -> BoxFuture<'static, Result<(), LockError>> {
        boxed(async move {
            let Ok(attempt) = self.attempt() else {
                return Ok(());
            };
            if attempt.state().is_marked() {
                return Ok(());
            }

            let comparing = async {
                let text = with_retries(attempt, || attempt.slot.read()).await?;
                if let Some(mark) = text.and_then(StoredMark::parse)
                    && let Err(refusal) = attempt.compare_with(&mark)
                {
                    attempt.reopen_doubt(&mark).await;
                    return Err(refusal);
                }
                Ok(())
            };
            self.run_step(attempt, boxed(comparing)).await
        })
    }

    /// Records that the function is about to start.
    ///
    /// # Errors
    ///
    /// Returns [`LockError::Lost`] if the lock has been lost. With `on_lost = finish`, no other
    /// check would keep the function from starting.
    ///
    /// Returns the same error if the caller dropped the call during `recover`, or if `recover` left
    /// too little time for the function. The mark is then cleared, so the next call runs the
    /// function immediately.
    pub fn open(&self) -> Result<(), LockError> {
        let attempt = self.attempt()?;

        // Move to `Running` before checking the lease. Only a running attempt keeps rewriting its
        // mark after losing its lock, and the lock could be lost right after the check.
        let start = attempt.state().start_body();
        if start.is_none() {
            self.refuse_call();
            return Err(outside_of_call());
        }
        let is_rerun = start == Some(Start::Rerun);

        let mut may_start = self.ensure_awaited(attempt);
        if is_rerun {
            may_start = may_start.and_then(|()| make_time_for_rerun(attempt));
        }
        if let Err(error) = attempt.lease.ensure_held().and(may_start) {
            self.refuse_function();
            return Err(error);
        }

        if is_rerun {
            attempt.report(
                "reran",
                "the key was in doubt, but `recover` found no result after the `settle` time; \
                 running the function again",
            );
        }

        let key = attempt.lease.request().keys.first();
        attempt.slot.engine.end_failure_streak(key);
        self.tell_finishers();
        Ok(())
    }

    /// Records that the function has returned a `definite` error.
    pub fn had_no_effect(&self) {
        if let Ok(attempt) = self.attempt() {
            attempt.state().had_no_effect();
        }
    }

    /// Records the text of the function's error, so that it can be stored in the mark.
    pub fn failed(&self, error: Option<String>) {
        if let Ok(attempt) = self.attempt() {
            attempt.state().failed(error);
        }
    }

    /// Records that the function won't be polled, even though this gate may already have opened.
    /// This may only be called by code that runs before the function's body.
    pub(crate) fn refuse_function(&self) {
        self.had_no_effect();
        self.refuse_call();
    }

    /// Prevents the call from saving a result, whatever its future returns.
    fn refuse_call(&self) {
        if let Some(held) = self.call.get() {
            held.set_verdict(Verdict::Refused);
        }
    }

    fn set_recovering(&self, is_recovering: bool) {
        if let Some(started) = &self.started {
            started.set_recovering(is_recovering);
        }
    }

    /// Notifies each enclosing `finish_on_drop` future that the function or `recover` is starting.
    fn tell_finishers(&self) {
        let Some(held) = self.call.get() else { return };
        let request = held.lease.request();
        let function = request.identity.function.unwrap_or("unnamed");

        let has_finisher = finishers::around_caller(|finishers| {
            for started in finishers {
                let active_call = || Engine::of(request).map(Engine::enter_again);
                started.begin_inside(function, request.engine, active_call);
            }
            !finishers.is_empty()
        });

        // Dropping a `recover` that stands in for an unreadable result doesn't leave the key in
        // doubt, so that case needs no warning.
        if self.is_borrowing && held.attempt.is_some() && !has_finisher {
            events::nothing_would_finish(function);
        }
    }

    /// Fails if the caller has dropped the call, because a dropped call must not start new work.
    fn ensure_awaited(&self, attempt: &MarkedAttempt) -> Result<(), LockError> {
        if self.started.as_ref().is_some_and(Started::is_detached) {
            return Err(attempt.lease.lost_error(LostReason::Released));
        }
        Ok(())
    }

    fn attempt(&self) -> Result<&MarkedAttempt, LockError> {
        let attempt = self.call.get().and_then(|held| held.attempt.as_deref());
        attempt.ok_or_else(outside_of_call)
    }
}

fn outside_of_call() -> LockError {
    invalid(
        "at_most_once",
        "the function was started outside of the call that acquires its lock",
    )
}

/// Restarts `max_hold` before the function runs again, because `recover` has used up part of that
/// time.
///
/// An outer call's `max_hold` can't be restarted, and neither can a `ttl` that isn't renewed.
/// Returns an error if either leaves less time than this call has already spent holding the lock.
fn make_time_for_rerun(attempt: &MarkedAttempt) -> Result<(), LockError> {
    let lease = &attempt.lease;
    if !lease.is_nested() && lease.settings().watchdog {
        attempt.slot.engine.watchdog.restart_hold(lease);
    }

    let in_call = lease.request().context.asked.age();
    let is_used_up = |root: &Lease| {
        let held = root.hold_age();
        let Some(limit) = hold_limit(root.settings()) else {
            return false;
        };

        let time_left = limit.saturating_sub(held);
        let used_by_this_call = in_call.min(held);
        time_left < used_by_this_call
    };
    let leases = frames::leases();

    if leases.iter().flat_map(Lease::roots).any(is_used_up) {
        attempt.report(
            "refused",
            "`recover` found no result, but there isn't enough time left on the lock to run the \
             function; the next call will run it",
        );
        return Err(lease.lost_error(LostReason::HeldTooLong));
    }
    Ok(())
}

/// Returns the maximum time for which a lock can be held, if there is a limit.
fn hold_limit(settings: &Settings) -> Option<Duration> {
    if settings.watchdog {
        settings.max_hold
    } else {
        Some(settings.ttl)
    }
}

/// Tries to write the mark. Returns `None` if the function may start, or a `Question` if `recover`
/// has to run first.
///
/// `answered` describes the previous run of `recover`, which found nothing.
async fn decide(
    attempt: &MarkedAttempt,
    answered: Option<Box<Question>>,
) -> Result<Option<Box<Question>>, LockError> {
    let replaceable = match answered {
        Some(question) if question.left.is_zero() => Some(question.earlier.mark.text),
        Some(question) => {
            boxed(pause(attempt, &question)).await?;
            None
        }
        None => None,
    };

    // Check the lease, because `recover` may have taken a long time. With `on_lost = finish`,
    // nothing else would stop a call that has lost its lock.
    attempt.lease.ensure_held()?;
    let earlier = with_retries(attempt, || attempt.write_mark(replaceable.as_deref())).await?;
    attempt.lease.ensure_held()?;

    match earlier {
        Some(mark) => boxed(question(attempt, mark)).await.map(Some),
        None => Ok(None),
    }
}

/// Prepares to run `recover` for the earlier attempt that wrote `mark`.
///
/// Fails if the call has no `recover`, or if the mark belongs to a different request. Both checks
/// are skipped if `LockManager::recover` has already found that the attempt had no effect
/// (`is_checked`).
async fn question(attempt: &MarkedAttempt, mark: StoredMark) -> Result<Box<Question>, LockError> {
    let earlier = with_retries(attempt, || attempt.slot.date(mark.clone(), Purpose::Start)).await?;
    let at = Time::now();
    attempt.state().found_earlier(earlier.mark.clone());

    let left = if earlier.mark.is_checked {
        // `is_checked` is only set after `settle` has passed, so there is no need to wait. The
        // earlier attempt is believed to have had no effect, so even a call with different
        // parameters is allowed to continue. If `recover` finds an effect after all, `accept_found`
        // rejects such a call.
        Duration::ZERO
    } else {
        earlier.until_over_for(settle_for(attempt, &earlier)?)
    };

    attempt.lease.ensure_held()?;
    attempt
        .lease
        .set_doubt(earlier.mark.doubt(attempt.lease.key(), earlier.expires));
    Ok(Box::new(Question {
        earlier,
        left,
        at,
        refusal: None,
    }))
}

/// Returns the call's `settle`. Fails if this call can't recover the attempt that wrote `earlier`.
fn settle_for(attempt: &MarkedAttempt, earlier: &DatedMark) -> Result<Duration, LockError> {
    let is_same_request = attempt.compare_with(&earlier.mark)?;

    let (Some(settle), true) = (attempt.lease.settings().settle, is_same_request) else {
        attempt.report(
            "refused",
            "the key is in doubt, so the function didn't run; check whether the work was done, \
             then call `resolve` or `forget_doubt`",
        );
        return Err(earlier.in_doubt(attempt.lease.key(), None));
    };

    Ok(settle)
}

/// Waits until it is time to run `recover` again. Fails if the call's `wait` or its time to hold
/// the lock runs out before `settle` has passed.
async fn pause(
    attempt: &MarkedAttempt,
    Question {
        earlier, left, at, ..
    }: &Question,
) -> Result<(), LockError> {
    let now = Time::now();
    let settled = at.saturating_add(*left);
    let end_of_wait = end_of_wait(attempt);
    let mut next = now
        .saturating_add(RECOVERY_PAUSE)
        .min(settled)
        .min(end_of_wait);

    // If the lock leaves time for only one more run, save that run for when it is conclusive.
    let run_time = now.saturating_since(*at);
    let last_start = end_of_recovery(attempt).saturating_sub(run_time);
    if next.saturating_add(run_time + RECOVERY_PAUSE) > last_start {
        next = settled;
    }

    let is_out_of_time = now >= end_of_wait || next > end_of_wait.min(last_start);
    if now < settled && is_out_of_time {
        attempt.report(
            "settling",
            "the function didn't run because the key is in doubt and the `settle` time hasn't \
             passed yet",
        );
        return Err(earlier.in_doubt(attempt.lease.key(), Some(settled.saturating_since(now))));
    }

    let engine = &attempt.slot.engine;
    let until = next.max(at.saturating_add(MIN_RECOVERY_INTERVAL));
    let is_stopped = engine
        .until(
            until,
            select(pin!(engine.closing()), pin!(attempt.lease.lost())),
        )
        .await?
        .is_some();

    attempt.lease.ensure_held()?;
    if is_stopped {
        Err(LockError::ShuttingDown)
    } else {
        Ok(())
    }
}

fn end_of_wait(attempt: &MarkedAttempt) -> Time {
    let request = attempt.lease.request();
    let settings = &request.settings;
    let wait = settings.wait_budget(settings.wait.unwrap_or_default());
    request.context.asked.saturating_add(wait)
}

/// Returns when the last run of `recover` has to finish, if the lock has a time limit.
fn end_of_recovery(attempt: &MarkedAttempt) -> Time {
    let root = attempt.root();
    let Some(limit) = hold_limit(root.settings()) else {
        return Time::FAR_FUTURE;
    };

    // Leave time to write the mark. Without renewals, the function also needs half of the `ttl`.
    let needs_half = !root.settings().watchdog && !attempt.lease.is_nested();
    let margin = if needs_half { limit / 2 } else { limit / 100 };
    Time::after(limit.saturating_sub(margin + root.hold_age()))
}

/// Sends a request, and retries it with the call's backoff after transient errors.
///
/// Retries continue until the call's `wait` or half of its time to hold the lock is used up, but
/// for at least one command timeout. A call without `wait` then makes as many additional retries as
/// its `retry` option allows.
async fn with_retries<T, F: Future<Output = Result<T, StoreError>>>(
    attempt: &MarkedAttempt,
    request: impl Fn() -> F,
) -> Result<T, LockError> {
    let slot = &attempt.slot;
    let settings = attempt.lease.settings();
    let mut retries = if settings.wait.is_some() {
        0
    } else {
        settings.retry
    };

    let mut pauses = settings.backoff.pauses();
    let start = Time::now();
    let mut attempts = 0;
    loop {
        attempts += 1;
        let source = match request().await {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        attempt.lease.reporter().failed(&source);

        let limit = hold_limit(settings).unwrap_or(Duration::MAX);
        let hold_left = limit.saturating_sub(attempt.lease.held_for());
        let end = end_of_wait(attempt)
            .min(Time::after(hold_left.saturating_sub(limit / 2)))
            .max(start.saturating_add(slot.timeout()));

        // Cap a long backoff, so that there is time to retry while the lock is still held.
        let pause = pauses.next(None).min(hold_left / 4);

        let until = if Time::now() < end {
            Some(end)
        } else if retries > 0 {
            retries -= 1;
            Some(Time::after(pause))
        } else {
            None
        };
        let until = match until {
            Some(until) if source.is_transient() => until,
            _ => {
                let operation = format!("mark the start of `{}`", attempt.lease.key());
                return Err(slot.engine.store_error(operation, attempts, source));
            }
        };

        boxed(
            slot.engine
                .pause_after(&source, slot.request(), pause, until),
        )
        .await?;
        attempt.lease.ensure_held()?;
    }
}
