//! The builder API for the `on_drop` option.

use std::pin::Pin;

use futures_util::future::Either;

use super::LockRequest;
use super::finish::finish_on_drop;
use crate::LockError;
use crate::call::{Started, Tracked};

/// The future of a detachable request. It is boxed, so that it isn't copied each time that it is
/// wrapped or passed on.
type Body<F> = Either<Pin<Box<F>>, Tracked<Pin<Box<F>>>>;

/// What happens to a running function when its call is dropped.
///
/// A call can be dropped by a timeout, for example, or when an HTTP client disconnects. With the
/// attribute, write `on_drop = finish` to let the function finish.
///
/// # Examples
///
/// ```
/// use distlock::{LockError, LockManager, OnDrop};
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), LockError> {
/// let locks = LockManager::in_memory();
/// locks.lock("order:42").on_drop(OnDrop::Finish).run(async { Ok(()) }).await
/// # }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum OnDrop {
    /// Drops the function at its current `.await`, and releases the lock.
    ///
    /// An idempotent call doesn't save a result.
    ///
    /// If you choose this value explicitly, `http::FinishLayer` and `finish_on_drop` don't protect
    /// the function, unless it saves a result.
    #[default]
    Cancel,
    /// Moves the function to a new task, where it runs to completion under the lock.
    ///
    /// An idempotent call saves its result. If `recover` is running when the call is dropped, it
    /// also finishes, but the function doesn't start afterwards. A call that is still waiting for
    /// its lock is cancelled.
    ///
    /// In the new task, the function is still cancelled if it loses its own lock, unless you have
    /// also set `on_lost = finish`.
    Finish,
}

/// A request whose work can outlive its caller.
///
/// Created by [`LockRequest::on_drop`]. The work must be `Send` and `'static`.
#[derive(Debug)]
#[must_use = "nothing runs until `run` is awaited"]
pub struct DetachableRequest<R> {
    pub(super) request: R,
    /// Tracks whether the work has started. This is `Some` only with [`OnDrop::Finish`].
    pub(super) started: Option<Started>,
}

/// # Cancellation
impl LockRequest {
    /// Sets what happens to the work if the call is dropped.
    ///
    /// By default, the work is cancelled, unless `http::FinishLayer` or `finish_on_drop` protects
    /// it. Call this method last, just before `run`.
    pub fn on_drop(self, on_drop: OnDrop) -> DetachableRequest<LockRequest> {
        DetachableRequest::new(self.choose_on_drop(on_drop), on_drop)
    }

    pub(super) fn choose_on_drop(self, on_drop: OnDrop) -> LockRequest {
        self.with(|options| options.cancel_on_drop(on_drop == OnDrop::Cancel))
    }
}

/// # Run work under a lock
impl DetachableRequest<LockRequest> {
    /// Runs `future` while holding the lock.
    ///
    /// # Errors
    ///
    /// Returns the same errors as [`LockRequest::run`].
    ///
    /// # Cancel safety
    ///
    /// See [`OnDrop`].
    pub fn run<T, E, F>(self, future: F) -> impl Future<Output = Result<T, E>>
    where
        F: Future<Output = Result<T, E>> + Send + 'static,
        T: Send + 'static,
        E: From<LockError> + Send + 'static,
    {
        self.run_by(future, LockRequest::run)
    }
}

impl<R> DetachableRequest<R> {
    pub(super) fn new(request: R, on_drop: OnDrop) -> DetachableRequest<R> {
        DetachableRequest {
            request,
            started: (on_drop == OnDrop::Finish).then(Started::default),
        }
    }

    /// Passes `future` to `run`. With `OnDrop::Finish`, also wraps the call in `finish_on_drop`.
    pub(super) fn run_by<F, C>(
        self,
        future: F,
        run: fn(R, Body<F>) -> C,
    ) -> impl Future<Output = C::Output>
    where
        C: Future + Send + 'static,
    {
        let future = Box::pin(future);
        let Some(started) = self.started else {
            return Either::Left(run(self.request, Either::Left(future)));
        };

        let tracked = Either::Right(started.clone().mark_boxed(future));
        Either::Right(finish_on_drop(started, run(self.request, tracked)))
    }
}
