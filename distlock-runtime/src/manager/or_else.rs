//! Implements `run_or_else` for each kind of request.
//!
//! It is a variant of `run` for error types that don't implement `From<LockError>`.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::FutureExt;
use pin_project_lite::pin_project;
#[cfg(feature = "idempotent")]
use serde::{Serialize, de::DeserializeOwned};

#[cfg(feature = "idempotent")]
use super::IdempotentRequest;
use super::{DetachableRequest, LockRequest};
use crate::LockError;

/// The error of a call before `or_else` converts it. This wrapper implements `From<LockError>` for
/// any `E`.
pub(super) enum Failed<E> {
    Work(E),
    Lock(LockError),
}

impl<E> From<LockError> for Failed<E> {
    fn from(error: LockError) -> Failed<E> {
        Failed::Lock(error)
    }
}

pin_project! {
    /// Wraps the error of `future` in [`Failed::Work`].
    ///
    /// `TryFutureExt::map_err` would do the same with four nested types. Each of them copies the
    /// future onto the stack, and uses up a level of the user's `recursion_limit`.
    struct Work<F> {
        #[pin]
        future: F,
    }
}

impl<F: Future<Output = Result<T, E>>, T, E> Future for Work<F> {
    type Output = Result<T, Failed<E>>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        self.project().future.poll(cx).map_err(Failed::Work)
    }
}

/// Awaits `call`, and passes any `LockError` to `or_else`. Other outcomes are returned unchanged.
pub(super) fn converted<T, E>(
    call: impl Future<Output = Result<T, Failed<E>>>,
    or_else: impl FnOnce(LockError) -> Result<T, E>,
) -> impl Future<Output = Result<T, E>> {
    call.map(|returned| match returned {
        Ok(value) => Ok(value),
        Err(Failed::Work(error)) => Err(error),
        Err(Failed::Lock(error)) => or_else(error),
    })
}

/// # Handle lock errors
impl LockRequest {
    /// Runs `future` like [`run`](Self::run), but passes any [`LockError`] to `or_else` and returns
    /// its result.
    ///
    /// Use this method when your error type comes from another crate, so you can't implement
    /// `From<LockError>` for it.
    ///
    /// # Errors
    ///
    /// Returns any error from `future` or `or_else`.
    ///
    /// # Cancel safety
    ///
    /// Dropping the returned future has the same effect as for [`run`](Self::run).
    ///
    /// # Examples
    ///
    /// ```
    /// use std::io;
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> io::Result<()> {
    /// # let locks = distlock::LockManager::in_memory();
    /// let work = async { io::Result::Ok("shipped") };
    /// let request = locks.lock("order:42");
    /// let status = request.run_or_else(work, |error| Err(io::Error::other(error))).await?;
    /// # Ok(()) }
    /// ```
    pub fn run_or_else<T, E, F, G>(
        self,
        future: F,
        or_else: G,
    ) -> impl Future<Output = Result<T, E>>
    where
        F: Future<Output = Result<T, E>>,
        G: FnOnce(LockError) -> Result<T, E>,
    {
        converted(self.run(Work { future }), or_else)
    }
}

/// # Handle lock errors
impl DetachableRequest<LockRequest> {
    /// Runs `future` like `run`, but passes any [`LockError`] to `or_else`.
    ///
    /// See [`LockRequest::run_or_else`] for details.
    ///
    /// # Errors
    ///
    /// Returns any error from `future` or `or_else`.
    pub fn run_or_else<T, E, F, G>(
        self,
        future: F,
        or_else: G,
    ) -> impl Future<Output = Result<T, E>>
    where
        F: Future<Output = Result<T, E>> + Send + 'static,
        G: FnOnce(LockError) -> Result<T, E>,
        T: Send + 'static,
        E: Send + 'static,
    {
        converted(self.run(Work { future }), or_else)
    }
}

/// # Handle lock errors
#[cfg(feature = "idempotent")]
impl<N> IdempotentRequest<N> {
    /// Runs `future` like [`run`](Self::run), but passes any [`LockError`] to `or_else`.
    ///
    /// See [`LockRequest::run_or_else`] for details. The value that `or_else` returns isn't saved.
    ///
    /// `or_else` also receives [`LockError::DifferentRequest`] and [`LockError::UnreadableResult`].
    ///
    /// # Errors
    ///
    /// Returns any error from `future` or `or_else`.
    pub fn run_or_else<T, E, F, G>(
        self,
        future: F,
        or_else: G,
    ) -> impl Future<Output = Result<T, E>>
    where
        F: Future<Output = Result<T, E>>,
        G: FnOnce(LockError) -> Result<T, E>,
        T: Serialize + DeserializeOwned,
        N: super::naming::HasName,
    {
        converted(self.run(Work { future }), or_else)
    }
}

/// # Handle lock errors of idempotent work
#[cfg(feature = "idempotent")]
impl DetachableRequest<IdempotentRequest> {
    /// Runs `future` like `run`, but passes any [`LockError`] to `or_else`.
    ///
    /// See [`LockRequest::run_or_else`] for details. The value that `or_else` returns isn't saved.
    ///
    /// # Errors
    ///
    /// Returns any error from `future` or `or_else`.
    pub fn run_or_else<T, E, F, G>(
        self,
        future: F,
        or_else: G,
    ) -> impl Future<Output = Result<T, E>>
    where
        F: Future<Output = Result<T, E>> + Send + 'static,
        G: FnOnce(LockError) -> Result<T, E>,
        T: Serialize + DeserializeOwned + Send + 'static,
        E: Send + 'static,
    {
        converted(self.run(Work { future }), or_else)
    }
}
