//! The options `at_most_once`, `keep_doubt`, `definite` and `recover`, without the attribute.

use std::fmt;
use std::time::Duration;

use futures_util::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::or_else::{Failed, converted};
use super::{DetachableRequest, IdempotentRequest, OnDrop};
use crate::LockError;
use crate::base::erased::boxed;
use crate::call::at_most_once::Gate;
use crate::call::{LeaseCell, Started};

type Definite<'a, E> = Box<dyn Fn(&E) -> bool + Send + 'a>;
type Describe<E> = fn(&E) -> String;
type Recover<'a, T, E> = Box<dyn FnMut() -> BoxFuture<'a, Result<Option<T>, E>> + Send + 'a>;

/// Asks for a lock under which some work begins at most once, also after a crash.
/// [`IdempotentRequest::at_most_once`] makes it.
///
/// # Examples
///
/// ```
/// use distlock::{LockError, LockManager, OnDrop};
/// use std::time::Duration;
///
/// #[derive(Debug, thiserror::Error)]
/// enum PayError {
///     #[error(transparent)]
///     Lock(#[from] LockError),
///     #[error("the card was declined")]
///     Declined,
/// }
/// # async fn charge(id: u64) -> Result<String, PayError> { Ok("receipt".to_owned()) }
/// # async fn find_charge(id: u64) -> Result<Option<String>, PayError> { Ok(None) }
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), PayError> {
/// # let locks = LockManager::in_memory();
/// let receipt = locks
///     .lock("order:42")
///     .wait(Duration::from_secs(60))
///     .idempotent(Duration::from_secs(86_400))
///     .at_most_once()
///     .definite(|error| matches!(error, PayError::Declined))
///     .recover(Duration::from_secs(20), || find_charge(42))
///     .on_drop(OnDrop::Finish)
///     .run(charge(42))
///     .await?;
/// # Ok(()) }
/// ```
#[must_use = "nothing runs until `run` is awaited"]
pub struct AtMostOnceRequest<'a, T, E> {
    request: IdempotentRequest,
    definite: Option<Definite<'a, E>>,
    recover: Option<Recover<'a, T, E>>,
    describe: Option<Describe<E>>,
    /// Set for [`OnDrop::Finish`].
    started: Option<Started>,
}

/// # Run at most once
impl IdempotentRequest {
    /// Has the store confirm a mark before the work starts. If the work then ends without a result,
    /// by a crash, a lost lock, a drop or an `Err`, the key is in doubt: later calls fail with
    /// [`LockError::InDoubt`], and don't run.
    ///
    /// Set the fingerprint and the name before this.
    pub fn at_most_once<'a, T, E>(mut self) -> AtMostOnceRequest<'a, T, E> {
        self.request.options = self.request.options.at_most_once();
        AtMostOnceRequest {
            request: self,
            definite: None,
            recover: None,
            describe: None,
            started: None,
        }
    }
}

/// # Run the work
impl<T, E> AtMostOnceRequest<'_, T, E> {
    /// Returns the saved result of the key. If there is none and the key isn't in doubt, this runs
    /// `future`, and saves what it returns in an `Ok`.
    ///
    /// # Errors
    ///
    /// Those of [`IdempotentRequest::run`] and of `recover`, and [`LockError::InDoubt`].
    ///
    /// # Cancel safety
    ///
    /// If the returned future is dropped while `future` runs, the key is in doubt.
    /// [`on_drop`](Self::on_drop) prevents that.
    pub async fn run<F>(self, future: F) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
        T: Serialize + DeserializeOwned,
        E: From<LockError>,
    {
        self.run_or_else(future, |error| Err(error.into())).await
    }

    /// Does what [`run`](Self::run) does, and converts a [`LockError`] as
    /// [`LockRequest::run_or_else`](crate::LockRequest::run_or_else) does. What `or_else` returns
    /// isn't saved.
    ///
    /// # Errors
    ///
    /// Those of `future`, of `recover` and of `or_else`.
    pub async fn run_or_else<F, G>(self, future: F, or_else: G) -> Result<T, E>
    where
        F: Future<Output = Result<T, E>>,
        G: FnOnce(LockError) -> Result<T, E>,
        T: Serialize + DeserializeOwned,
    {
        converted(self.run_gated(future), or_else).await
    }

    /// Implements `run`, and keeps a lock error apart from those of the work.
    async fn run_gated<F>(mut self, future: F) -> Result<T, Failed<E>>
    where
        F: Future<Output = Result<T, E>>,
        T: Serialize + DeserializeOwned,
    {
        let cell = LeaseCell::default();
        let held = cell.clone();
        let gated = async move {
            // The lock is held by now, so the cell is set. The gate writes the mark before `future`
            // starts. If it finds the mark of an earlier attempt, it asks for `recover` instead.
            let mut gate = Gate::new(held);
            if let Some(started) = &self.started {
                gate = gate.finishing(started);
            }

            while gate.needs_recovery().await? {
                if let Some(recover) = &mut self.recover
                    && let Some(found) = recover().await.map_err(Failed::Work)?
                    && gate.accept_found()
                {
                    return Ok(found);
                }
            }

            gate.open()?;
            let returned = future.await;

            if let Err(error) = &returned {
                if self.definite.is_some_and(|is_definite| is_definite(error)) {
                    gate.had_no_effect();
                } else {
                    gate.failed(self.describe.map(|describe| describe(error)));
                }
            }
            returned.map_err(Failed::Work)
        };

        self.request.run_with(Some(cell), gated).await
    }
}

/// # Options
impl<'a, T, E> AtMostOnceRequest<'a, T, E> {
    /// Sets how to find out what has become of an attempt in doubt. `recover` runs under the lease,
    /// and may run several times. [`Lease::doubt`](crate::Lease::doubt) tells it when the attempt
    /// began. If it finds a result, no part of the work runs.
    ///
    /// `Some` is saved and returned. `None` lets the work run, but only once `settle` has passed
    /// since the earlier attempt could last have been running. Until then the call asks again
    /// within its `wait`, and then fails with a transient [`LockError::InDoubt`]. An `Err` is
    /// returned, and keeps the doubt. `recover` is also asked in place of a saved result that can't
    /// be read.
    ///
    /// `settle` is the longest time from a request until `recover` can find its effect. Range: up
    /// to 24 h.
    pub fn recover<F>(
        mut self,
        settle: Duration,
        mut recover: impl FnMut() -> F + Send + 'a,
    ) -> Self
    where
        F: Future<Output = Result<Option<T>, E>> + Send + 'a,
    {
        self.request.request.options = self.request.request.options.settle(settle);
        AtMostOnceRequest {
            recover: Some(Box::new(move || boxed(recover()))),
            ..self
        }
    }

    /// Sets which errors prove that the work has had no effect, such as a declined card. They leave
    /// no doubt, so the next call runs.
    pub fn definite(self, is_definite: impl Fn(&E) -> bool + Send + 'a) -> Self {
        AtMostOnceRequest {
            definite: Some(Box::new(is_definite)),
            ..self
        }
    }

    /// Saves the text of an error that leaves a doubt, for [`Doubt::error`](crate::Doubt::error).
    /// The attribute does that by itself.
    pub fn save_error(self) -> Self
    where
        E: fmt::Display,
    {
        AtMostOnceRequest {
            describe: Some(E::to_string),
            ..self
        }
    }

    /// Sets how long a doubt lasts if nobody decides it. After that time, the next call runs the
    /// work again. Default: the time of [`idempotent`](crate::LockRequest::idempotent). Range: 1 s
    /// to 365 days.
    pub fn keep_doubt(mut self, keep: Duration) -> Self {
        self.request.request.options = self.request.request.options.keep_doubt(keep);
        self
    }

    /// Checks the keys and options, and that the store supports them. It sends nothing.
    ///
    /// # Errors
    ///
    /// Those of [`IdempotentRequest::check`].
    pub fn check(self) -> Result<(), LockError> {
        self.request.check()
    }
}

/// # Cancellation
impl<T, E> AtMostOnceRequest<'static, T, E> {
    /// Sets what happens to the work when the call is dropped. Default: [`OnDrop::Cancel`]. Set it
    /// last, right before `run`.
    pub fn on_drop(self, on_drop: OnDrop) -> DetachableRequest<Self> {
        let mut detachable = DetachableRequest::new(self, on_drop);
        detachable.request.started = detachable.started.clone();
        detachable
    }
}

/// # Run work at most once
impl<T, E> DetachableRequest<AtMostOnceRequest<'static, T, E>> {
    /// Returns the saved result, or runs `future` unless the key is in doubt.
    ///
    /// # Errors
    ///
    /// Those of [`AtMostOnceRequest::run`].
    ///
    /// # Cancel safety
    ///
    /// See [`OnDrop`].
    pub fn run<F>(self, future: F) -> impl Future<Output = Result<T, E>>
    where
        F: Future<Output = Result<T, E>> + Send + 'static,
        T: Serialize + DeserializeOwned + Send + 'static,
        E: From<LockError> + Send + 'static,
    {
        self.run_by(future, AtMostOnceRequest::run)
    }

    /// Does what `run` does, and converts a [`LockError`] as
    /// [`LockRequest::run_or_else`](crate::LockRequest::run_or_else) does. What `or_else` returns
    /// isn't saved.
    ///
    /// # Errors
    ///
    /// Those of `future`, of `recover` and of `or_else`.
    pub fn run_or_else<F, G>(self, future: F, or_else: G) -> impl Future<Output = Result<T, E>>
    where
        F: Future<Output = Result<T, E>> + Send + 'static,
        G: FnOnce(LockError) -> Result<T, E>,
        T: Serialize + DeserializeOwned + Send + 'static,
        E: Send + 'static,
    {
        converted(self.run_by(future, AtMostOnceRequest::run_gated), or_else)
    }
}

impl<T, E> fmt::Debug for AtMostOnceRequest<'_, T, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AtMostOnceRequest")
            .field("request", &self.request)
            .finish_non_exhaustive()
    }
}
