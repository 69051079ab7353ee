//! Decides whether the body of an at-most-once call may start.
//!
//! The gate stands inside the call's future, before the body, because `recover` borrows the
//! function's parameters:
//!
//! ```text
//! while gate.needs_recovery().await? {
//!     if let Some(found) = RECOVER.await? {
//!         return Ok(found);
//!     }
//! }
//! gate.open()?;
//! BODY
//! ```
//!
//! With several attributes, all gates write their marks before any of them opens. So a refusal by
//! one leaves no doubt about the key of another.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, ready, select};

use super::attempt::{MarkedAttempt, Phase};
use super::format::StoredMark;
use super::slot::DatedMark;
use crate::LockError;
use crate::call::Purpose;
use crate::call::saved::Record;
use crate::clock::Time;
use crate::error::{IN_DOUBT, invalid};
use crate::store::StoreError;

/// The pause before `recover` is called again.
const RECOVERY_PAUSE: Duration = Duration::from_secs(1);

/// The check that an at-most-once call makes before its body.
#[derive(Debug)]
pub struct Gate {
    /// `None` outside of a call. Then the gate never opens.
    attempt: Option<Arc<MarkedAttempt>>,
    is_blocking: bool,
    /// The mark for which `recover` was last called.
    asked: Option<Box<Question>>,
}

/// One call of `recover`, for the mark of an earlier attempt.
#[derive(Debug)]
struct Question {
    earlier: DatedMark,
    /// The rest of `settle` before `recover` began. Only if this is zero does a `None` from
    /// `recover` prove that nothing has happened.
    left: Duration,
    /// When `left` was measured.
    at: Time,
}

impl Gate {
    pub(crate) fn new(attempt: Option<Arc<MarkedAttempt>>, is_blocking: bool) -> Gate {
        Gate {
            attempt,
            is_blocking,
            asked: None,
        }
    }

    /// Returns `false` once the store has confirmed the mark, and `true` if the caller has to ask
    /// `recover` and then call this again.
    ///
    /// # Errors
    ///
    /// The reason why the body must not start.
    pub fn needs_recovery(&mut self) -> BoxFuture<'_, Result<bool, LockError>> {
        if self
            .attempt
            .as_ref()
            .is_some_and(|attempt| attempt.is_marked())
        {
            return ready(Ok(false)).boxed();
        }
        Box::pin(async {
            let answered = self.asked.take();
            let attempt = self.attempt()?;
            attempt.state.lock().is_recovering = false;
            let deciding = decide(attempt, answered);
            let decided = if self.is_blocking {
                Box::pin(attempt.slot.engine.with_io(deciding))
                    .await
                    .and_then(|decided| decided)
            } else {
                deciding.await
            };
            let asked = decided.inspect_err(|_| attempt.lease.set_outcome(None))?;
            attempt.state.lock().is_recovering = asked.is_some();
            self.asked = asked;
            Ok(self.asked.is_some())
        })
    }

    /// Records that the body starts now.
    ///
    /// # Errors
    ///
    /// [`LockError::Lost`] if the lock is lost. With `on_lost = finish`, nothing else checks that.
    pub fn open(&self) -> Result<(), LockError> {
        let attempt = self.attempt()?;
        debug_assert!(attempt.is_marked(), "no body starts without its mark");
        // Set before the check: a loss after that must find a running attempt, whose mark then
        // outlives the lease.
        attempt.state.lock().phase = Phase::Running;
        if let Err(error) = attempt.lease.ensure_held() {
            self.had_no_effect();
            attempt.lease.set_outcome(None);
            return Err(error);
        }
        if attempt.state.lock().earlier.is_some() {
            attempt.report("reran", "the key was in doubt, and `recover` has found nothing after `settle`; the function runs");
        }
        Ok(())
    }

    /// Records that the body has returned a `definite` error, or doesn't start after all.
    pub fn had_no_effect(&self) {
        if let Some(attempt) = &self.attempt {
            let mut state = attempt.state.lock();
            if state.phase == Phase::Running {
                state.phase = Phase::NoEffect;
            }
        }
    }

    /// Records the text of the error that the body has returned, for the mark.
    pub fn failed(&self, error: Option<String>) {
        if let Some(attempt) = &self.attempt {
            attempt.state.lock().error = error;
        }
    }

    fn attempt(&self) -> Result<&MarkedAttempt, LockError> {
        debug_assert!(self.attempt.is_some(), "a gate runs inside its call");
        self.attempt
            .as_deref()
            .ok_or_else(|| invalid("at_most_once", "the function runs outside of its call"))
    }
}

/// Writes the mark, and returns `None` if the body may start. Otherwise returns the next question
/// for `recover`. `answered` is the previous question, for which `recover` has found nothing.
async fn decide(
    attempt: &MarkedAttempt,
    answered: Option<Box<Question>>,
) -> Result<Option<Box<Question>>, LockError> {
    let replaceable = match answered {
        Some(question) if question.left.is_zero() => Some(question.earlier.mark.text),
        Some(question) => {
            Box::pin(pause(attempt, &question)).await?;
            None
        }
        None => None,
    };
    // `recover` may have taken long. With `on_lost = finish`, nothing else checks the lease.
    attempt.lease.ensure_held()?;
    let earlier = with_retries(attempt, || attempt.write_mark(replaceable.as_deref())).await?;
    attempt.lease.ensure_held()?;
    match earlier {
        Some(mark) => Box::pin(question(attempt, mark)).await.map(Some),
        None => Ok(None),
    }
}

/// Prepares a call of `recover`. Fails if the call has no `recover`, or if the mark belongs to
/// another request.
async fn question(attempt: &MarkedAttempt, mark: StoredMark) -> Result<Box<Question>, LockError> {
    let request = attempt.lease.request();
    let earlier = with_retries(attempt, || attempt.slot.date(mark.clone(), Purpose::Start)).await?;
    let at = Time::now();
    attempt.note_earlier(earlier.mark.clone());
    let difference =
        Record::parse(&earlier.mark.text).and_then(|record| record.difference(request));
    if let Ok(Some(reason)) = difference {
        attempt.report(
            "refused",
            "the key is in doubt, and belongs to another request; the function didn't run",
        );
        return Err(LockError::DifferentRequest {
            key: attempt.lease.key().to_owned(),
            reason: format!("{IN_DOUBT}{reason}"),
        });
    }
    let (Some(settle), Ok(None)) = (request.settings.settle, difference) else {
        attempt.report(
            "refused",
            "the key is in doubt, so the function didn't run; call `resolve` or `forget_doubt`",
        );
        return Err(earlier.in_doubt(attempt.lease.key(), None));
    };
    attempt.lease.ensure_held()?;
    attempt
        .lease
        .set_doubt(earlier.mark.doubt(attempt.lease.key(), earlier.expires));
    Ok(Box::new(Question {
        left: earlier.until_over_for(settle),
        earlier,
        at,
    }))
}

/// Waits until `recover` is to be called again. Fails if the call's `wait` ends before `settle` has
/// passed.
async fn pause(
    attempt: &MarkedAttempt,
    Question { earlier, left, at }: &Question,
) -> Result<(), LockError> {
    let now = Time::now();
    let settled = at.saturating_add(*left);
    let deadline = deadline(attempt);
    if now < settled && now >= deadline {
        attempt.report(
            "settling",
            "the key is in doubt, and `settle` hasn't passed yet; the function didn't run",
        );
        return Err(earlier.in_doubt(attempt.lease.key(), Some(settled.saturating_since(now))));
    }
    let engine = &attempt.slot.engine;
    let until = settled
        .min(deadline)
        .min(now.saturating_add(RECOVERY_PAUSE));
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

/// Returns the end of the call's `wait`. If the hold time is limited, the gate leaves at least half
/// of it to the body.
fn deadline(attempt: &MarkedAttempt) -> Time {
    let request = attempt.lease.request();
    let settings = &request.settings;
    let end_of_wait = request.context.asked.saturating_add(
        settings
            .wait
            .map_or(Duration::ZERO, |wait| settings.wait_budget(wait)),
    );
    let limit = if settings.watchdog {
        settings.max_hold
    } else {
        Some(settings.ttl)
    };
    let spare = limit.map_or(Duration::MAX, |limit| {
        (limit / 2).saturating_sub(attempt.lease.held_for())
    });
    end_of_wait.min(Time::after(spare))
}

/// Retries a request after transient errors, within the call's `wait`, and for at least one command
/// timeout.
async fn with_retries<T, F: Future<Output = Result<T, StoreError>>>(
    attempt: &MarkedAttempt,
    request: impl Fn() -> F,
) -> Result<T, LockError> {
    let slot = &attempt.slot;
    let start = Time::now();
    let mut attempts = 0;
    loop {
        attempts += 1;
        let source = match request().await {
            Ok(answer) => return Ok(answer),
            Err(error) => error,
        };
        attempt.lease.reporter().failed(&source);
        let until = deadline(attempt).max(start.saturating_add(slot.timeout()));
        if !source.is_transient() || Time::now() >= until {
            let operation = format!("mark the start of `{}`", attempt.lease.key());
            return Err(LockError::Store {
                operation,
                attempts,
                source,
            });
        }
        Box::pin(slot.engine.pause_after(&source, slot.request(), until)).await?;
        attempt.lease.ensure_held()?;
    }
}
