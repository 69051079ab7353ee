//! Converts a lock error or a saved result into the return type of a locked function.

pub(super) mod replay;

use std::sync::Arc;

use crate::LockError;
use crate::base::sync::Mutex;
use crate::lease::Lease;
use crate::request::{Request, ResultType};

/// A return type that can represent a [`LockError`].
#[diagnostic::on_unimplemented(
    message = "a locked function must be able to return an error when it fails to acquire its lock",
    label = "this has no place for a `LockError`",
    note = "return a `Result<T, E>` where `E: From<LockError>`, or use `or_else = |error| ..` to \
            provide a fallback value"
)]
pub trait Outcome {
    /// Converts a lock error into this type.
    fn lock_failed(error: LockError) -> Self;

    /// Returns whether the function body itself failed.
    ///
    /// If the body failed and the lock was also lost, the call returns the body's error.
    fn is_failure(&self) -> bool;
}

/// The error type of a locked function that returns a `Result`.
#[diagnostic::on_unimplemented(
    message = "a locked function returns a `LockError` if it fails to acquire its lock, but \
               `{Self}` can't be made of one",
    label = "the error type must implement `From<LockError>`",
    note = "if the error type is your own, add `impl From<distlock::LockError> for ..` (or use \
            `#[from]` with thiserror)",
    note = "if `{Self}` is defined in another crate, convert the error in the attribute: `or_else \
            = |error| Err(..)`"
)]
pub trait Failure {
    /// Converts a lock error into this type.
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

/// A closure that can be passed to the `or_else` option.
#[diagnostic::on_unimplemented(
    message = "`or_else` must be a closure that takes a `LockError` and returns the same type as \
               the function",
    label = "this doesn't take a `LockError`, or returns the wrong type",
    note = "write `or_else = |error| ..`"
)]
pub trait OrElse<R>: FnOnce(LockError) -> R {}

impl<R, G: FnOnce(LockError) -> R> OrElse<R> for G {}

/// The functions that produce a call's return value when locking fails or a saved result is found.
pub struct Fallback<R, G> {
    /// The `or_else` closure, or `()` if there isn't one.
    given: G,
    failed: fn(G, LockError) -> R,
    lost: fn(G, R, LockError) -> R,
    /// `None` if none of the function's attributes is idempotent.
    saving: Option<Saving<R>>,
}

/// The functions that an idempotent call uses to serialize and replay its return value.
pub struct Saving<R> {
    pub(super) is_failure: fn(&R) -> bool,
    pub(super) write: fn(&R, &Lease) -> Option<String>,
    pub(super) read: fn(&str, &Request) -> Result<R, LockError>,
    pub(super) result_type: ResultType,
}

impl<R> Saving<R> {
    /// Serializes a result.
    ///
    /// Returns `None` if `returned` is a failure, if a transaction has already saved the result, or
    /// if `lease` wasn't acquired in order to save one.
    pub(crate) fn serialize(&self, returned: &R, lease: &Lease) -> Option<String> {
        if (self.is_failure)(returned) {
            // The function failed, so any transaction in which it saved a result has probably been
            // rolled back.
            lease.set_saved_in_transaction(false);
        }

        if lease.is_saved_in_transaction() || lease.settings().idempotent.is_none() {
            None
        } else {
            (self.write)(returned, lease)
        }
    }
}

/// Returns the fallback for a function without `or_else`, which converts errors using [`Outcome`].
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

/// A function body paired with its `or_else` fallback.
pub struct BodyOrElse<F: Future, G>(pub(crate) F, pub(crate) Fallback<F::Output, G>);

impl<F: Future, G> BodyOrElse<F, G> {
    /// Makes the call save and replay its result.
    #[must_use]
    pub fn saving(self, saving: Saving<F::Output>) -> BodyOrElse<F, G> {
        BodyOrElse(self.0, self.1.saving(saving))
    }
}

/// Pairs a function body with its `or_else` closure.
///
/// The body comes first so that the compiler knows the return type when it checks the closure.
pub fn or_else<F: Future, G: OrElse<F::Output>>(body: F, or_else: G) -> BodyOrElse<F, G> {
    let fallback = Fallback {
        given: or_else,
        failed: |or_else: G, error| or_else(error),
        lost: |or_else, _, error| or_else(error),
        saving: None,
    };
    BodyOrElse(body, fallback)
}

/// An `or_else` closure that is shared between an at-most-once call and its gate, which decides
/// whether the function is allowed to start.
///
/// The gate needs the closure to produce the function's return value when it refuses the call.
pub struct SharedOrElse<G>(Arc<Mutex<Option<G>>>);

impl<G> SharedOrElse<G> {
    /// Returns one handle for the call, and one for its gate.
    #[must_use]
    pub fn pair() -> (SharedOrElse<G>, SharedOrElse<G>) {
        let shared = Arc::new(Mutex::new(None));
        (SharedOrElse(shared.clone()), SharedOrElse(shared))
    }

    /// Like [`or_else`], but shares the closure with the other handle.
    pub fn or_else<F: Future>(self, body: F, or_else: G) -> BodyOrElse<F, SharedOrElse<G>>
    where
        G: OrElse<F::Output>,
    {
        *self.0.lock() = Some(or_else);
        let fallback = Fallback {
            given: self,
            failed: |shared: SharedOrElse<G>, error| shared.refuse(error),
            // If the closure is gone, the at-most-once gate rejected the call and has already run
            // the closure. `returned` is then the closure's output, so return it instead of
            // reporting the lost lock.
            lost: |shared, returned, error| match shared.take() {
                Some(or_else) => or_else(error),
                None => returned,
            },
            saving: None,
        };
        BodyOrElse(body, fallback)
    }

    /// Calls the `or_else` closure with `error`.
    pub fn refuse<R>(self, error: LockError) -> R
    where
        G: FnOnce(LockError) -> R,
    {
        // The closure could only be missing if the call failed twice. That can't happen, because a
        // call is never cancelled after its gate has rejected it (see `Level::stops_on_loss`).
        let or_else = self
            .take()
            .unwrap_or_else(|| unreachable!("a call can't fail more than once"));
        or_else(error)
    }

    fn take(&self) -> Option<G> {
        self.0.lock().take()
    }
}

impl<R, G> Fallback<R, G> {
    /// Makes the call save and replay its result.
    #[must_use]
    pub fn saving(self, saving: Saving<R>) -> Fallback<R, G> {
        Fallback {
            saving: Some(saving),
            ..self
        }
    }

    /// Produces the return value for a call whose function didn't run or was cancelled.
    pub(super) fn failed(self, error: LockError) -> R {
        (self.failed)(self.given, error)
    }

    /// Produces the return value for a call whose function completed, but whose lock was lost
    /// before it could be released.
    pub(super) fn lost(self, returned: R, error: LockError) -> R {
        (self.lost)(self.given, returned, error)
    }

    /// Serializes the result, if the call is idempotent and has something to save.
    pub(super) fn save(&self, returned: &R, lease: &Lease) -> Option<String> {
        self.saving.as_ref()?.serialize(returned, lease)
    }

    pub(crate) fn result_type(&self) -> Option<ResultType> {
        self.saving.as_ref().map(|saving| saving.result_type)
    }

    /// Returns whether the call is idempotent and `returned` is a failure, which isn't saved.
    pub(super) fn is_failure(&self, returned: &R) -> bool {
        let saving = self.saving.as_ref();
        saving.is_some_and(|saving| (saving.is_failure)(returned))
    }

    /// Deserializes the result that an earlier call with the same key saved.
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
