//! Decides whether the body of an at-most-once call may start.
//!
//! The gate stands inside the call's future, before the body, because `recover` borrows the
//! function's parameters:
//!
//! ```text
//! while gate.needs_recovery().await {
//!     if let Some(found) = RECOVER.await? {
//!         return Ok(found);
//!     }
//! }
//! BODY
//! ```

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, select};

use super::attempt::{MarkedAttempt, Phase};
use super::format::StoredMark;
use crate::LockError;
use crate::call::saved::Record;
use crate::clock::Time;
use crate::store::StoreError;

/// The pause before `recover` is called again.
const RECOVERY_PAUSE: Duration = Duration::from_secs(1);

/// The check that an at-most-once call makes before its body.
pub struct Gate {
    /// `None` outside of a call. Then the gate never opens.
    attempt: Option<Arc<MarkedAttempt>>,
    is_blocking: bool,
    /// The mark for which `recover` was last called.
    asked: Option<Question>,
}

/// One call of `recover`, for the mark of an earlier attempt.
struct Question {
    mark: StoredMark,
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
    /// If the body must not start, this never returns. The call then drops this future, and ends
    /// with the error.
    pub fn needs_recovery(&mut self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            let Some(attempt) = &self.attempt else {
                return pending().await;
            };
            let deciding = decide(attempt, self.asked.take());
            let decided = if self.is_blocking {
                Box::pin(attempt.slot.engine.with_io(deciding))
                    .await
                    .and_then(|decided| decided)
            } else {
                deciding.await
            };
            match decided {
                Ok(question) => self.asked = question,
                Err(error) => {
                    *attempt.refusal.lock() = Some(error);
                    return pending().await;
                }
            }
            self.asked.is_some()
        })
    }

    /// Records that the body has returned a `definite` error.
    pub fn had_no_effect(&self) {
        if let Some(attempt) = &self.attempt {
            attempt.enter(Phase::NoEffect);
        }
    }
}

/// Writes the mark, and returns `None` if the body may start. Otherwise returns the next question
/// for `recover`. `answered` is the previous question, for which `recover` has found nothing.
async fn decide(
    attempt: &MarkedAttempt,
    answered: Option<Question>,
) -> Result<Option<Question>, LockError> {
    let settled = match answered {
        Some(question) if question.left.is_zero() => Some(question.mark.text),
        Some(question) => {
            Box::pin(pause(attempt, &question)).await?;
            None
        }
        None => None,
    };
    let earlier = with_retries(attempt, || attempt.write_mark(settled.as_deref())).await?;
    // With `on_lost = finish`, nothing else checks the lease.
    attempt.lease.ensure_held()?;
    if let Some(mark) = earlier {
        return Box::pin(question(attempt, mark)).await.map(Some);
    }
    // Set before the report, because the log may be slow: if the lease is lost meanwhile, only the
    // mark of a running attempt is still refreshed.
    attempt.enter(Phase::Running);
    if settled.is_some() {
        attempt.report(
            "reran",
            "the key was in doubt, and `recover` has found nothing after `settle`; \
             the function runs",
        );
    }
    Ok(None)
}

/// Prepares a call of `recover`. Fails if the call has no `recover`, or if the mark belongs to
/// another request.
async fn question(attempt: &MarkedAttempt, mark: StoredMark) -> Result<Question, LockError> {
    let request = attempt.lease.request();
    let difference = Record::parse(&mark.text).and_then(|record| record.difference(request));
    if let Ok(Some(reason)) = difference {
        attempt.report(
            "refused",
            "the key is in doubt, and belongs to another request; the function didn't run",
        );
        let reason = format!("there is no result yet, but an attempt in doubt, and {reason}");
        return Err(LockError::DifferentRequest {
            key: attempt.lease.key().to_owned(),
            reason,
        });
    }
    let (Some(settle), Ok(None)) = (request.settings.settle, difference) else {
        attempt.report(
            "refused",
            "the key is in doubt, so the function didn't run; `resolve` or `forget` the key",
        );
        return Err(in_doubt(attempt, &mark, None));
    };
    let age = with_retries(attempt, || attempt.slot.age(&mark)).await?;
    attempt.lease.ensure_held()?;
    Ok(Question {
        left: (mark.runs_for + settle).saturating_sub(age),
        mark,
        at: Time::now(),
    })
}

/// Waits until `recover` is to be called again. Fails if the call's `wait` ends before `settle` has
/// passed.
async fn pause(
    attempt: &MarkedAttempt,
    Question { mark, left, at }: &Question,
) -> Result<(), LockError> {
    let now = Time::now();
    let settled = at.saturating_add(*left);
    let deadline = deadline(attempt);
    if now < settled && now >= deadline {
        attempt.report(
            "settling",
            "the key is in doubt, and `settle` hasn't passed yet; the function didn't run",
        );
        return Err(in_doubt(attempt, mark, Some(settled.saturating_since(now))));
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
        Box::pin(slot.engine.pause_after(&source, &slot.request, until)).await?;
        attempt.lease.ensure_held()?;
    }
}

fn in_doubt(
    attempt: &MarkedAttempt,
    mark: &StoredMark,
    retry_after: Option<Duration>,
) -> LockError {
    LockError::InDoubt {
        key: attempt.lease.key().to_owned(),
        owner: mark.owner.clone(),
        since: mark.since,
        retry_after,
    }
}
