//! What a call returns if its function doesn't run to its end under the lock.

use super::replay;
use crate::LockError;
use crate::lease::Lease;
use crate::request::{Request, ResultType};

/// What a function may return whose lock can fail.
#[diagnostic::on_unimplemented(
    message = "a function with `#[distributed_lock]` must be able to return that it did not get its lock",
    label = "this has no place for a `LockError`",
    note = "return a `Result<T, E>` with `E: From<LockError>`, or say with `or_else = |error| ..` what to return instead"
)]
pub trait Outcome {
    /// The lock failed.
    fn lock_failed(error: LockError) -> Self;

    /// Whether the body failed by itself, so that its own error comes first.
    fn is_failure(&self) -> bool;
}

/// The error that such a function returns.
#[diagnostic::on_unimplemented(
    message = "a function with `#[distributed_lock]` returns a `LockError` if it does not get its lock, and `{Self}` can't be made of one",
    label = "its error needs `From<LockError>`",
    note = "add `impl From<distlock::LockError> for ..` (`#[from]` with thiserror), or say what to return instead, as in `or_else = |error| Err(..)`"
)]
pub trait Failure {
    /// The lock failed.
    fn lock_failed(error: LockError) -> Self;
}

#[diagnostic::do_not_recommend]
impl<E: From<LockError>> Failure for E {
    fn lock_failed(error: LockError) -> Self {
        error.into()
    }
}

impl<T, E: Failure> Outcome for Result<T, E> {
    fn lock_failed(error: LockError) -> Self {
        Err(E::lock_failed(error))
    }

    fn is_failure(&self) -> bool {
        self.is_err()
    }
}

/// What `or_else` may be.
#[diagnostic::on_unimplemented(
    message = "`or_else` must be a closure of one argument that returns what the function returns",
    label = "this takes no `LockError`, or returns something else",
    note = "write `or_else = |error| ..`"
)]
pub trait OrElse<R>: FnOnce(LockError) -> R {}

impl<R, G: FnOnce(LockError) -> R> OrElse<R> for G {}

/// What a call returns where its lock fails.
pub struct Fallback<R, G> {
    given: G,
    failed: fn(G, LockError) -> R,
    lost: fn(G, R, LockError) -> R,
    /// Nothing if the call isn't idempotent.
    saving: Option<Saving<R>>,
}

/// How an idempotent call saves what its function returns, and reads it again.
pub struct Saving<R> {
    pub(super) is_failure: fn(&R) -> bool,
    pub(super) write: fn(&R, &Lease) -> Option<String>,
    pub(super) read: fn(&str, &Request) -> Result<R, LockError>,
    pub(super) result_type: ResultType,
}

/// The way to settle that a return type brings with it.
pub fn by_outcome<R: Outcome>() -> Fallback<R, ()> {
    let lost = |(), returned: R, error| {
        if returned.is_failure() {
            returned
        } else {
            R::lock_failed(error)
        }
    };
    Fallback {
        given: (),
        failed: |(), error| R::lock_failed(error),
        lost,
        saving: None,
    }
}

/// A body, and beside it the way to settle by a closure.
pub struct BodyOrElse<F: Future, G>(pub(crate) F, pub(crate) Fallback<F::Output, G>);

impl<F: Future, G> BodyOrElse<F, G> {
    /// The same for an idempotent call.
    #[must_use]
    pub fn saving(self, saving: Saving<F::Output>) -> BodyOrElse<F, G> {
        BodyOrElse(self.0, self.1.saving(saving))
    }
}

/// Puts the closure beside the body. The compiler looks at the body first, and so knows what the
/// closure must return before it looks at that.
pub fn or_else<F: Future, G: OrElse<F::Output>>(body: F, or_else: G) -> BodyOrElse<F, G> {
    let fallback = Fallback {
        given: or_else,
        failed: |or_else: G, error| or_else(error),
        lost: |or_else, _, error| or_else(error),
        saving: None,
    };
    BodyOrElse(body, fallback)
}

impl<R, G> Fallback<R, G> {
    /// The same for an idempotent call.
    #[must_use]
    pub fn saving(self, saving: Saving<R>) -> Fallback<R, G> {
        Fallback {
            saving: Some(saving),
            ..self
        }
    }

    /// The function did not run, or not to its end.
    pub(super) fn failed(self, error: LockError) -> R {
        (self.failed)(self.given, error)
    }

    /// The function ran to its end, but its lock was lost before it was released.
    pub(super) fn lost(self, returned: R, error: LockError) -> R {
        (self.lost)(self.given, returned, error)
    }

    /// What an idempotent call saves of what its function has returned. Nothing of a failure, or if
    /// a transaction has saved it.
    pub(super) fn save(&self, returned: &R, lease: &Lease) -> Option<String> {
        let saving = self.saving.as_ref()?;
        if (saving.is_failure)(returned) {
            // A transaction that was to save the result has probably been rolled back.
            lease.set_saved_in_transaction(false);
        }
        if lease.is_saved_in_transaction() {
            None
        } else {
            (saving.write)(returned, lease)
        }
    }

    pub(crate) fn result_type(&self) -> Option<ResultType> {
        self.saving.as_ref().map(|saving| saving.result_type)
    }

    pub(super) fn note_replay(&self, replayed: bool) {
        if self.saving.is_some() {
            replay::note(replayed);
        }
    }

    /// What an earlier call with the same key has returned.
    pub(super) fn replay(&self, saved: &str, request: &Request) -> Result<R, LockError> {
        match &self.saving {
            Some(saving) => (saving.read)(saved, request),
            None => Err(LockError::UnreadableResult {
                key: request.keys.given_first().to_string(),
                reason: "this call isn't idempotent".to_owned(),
            }),
        }
    }
}
