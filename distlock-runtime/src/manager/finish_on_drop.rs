//! `finish_on_drop`, which keeps a dropped future running once its at-most-once work has started.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};

use super::finish::Detachable;
use crate::call::Started;

/// Wraps `future` so that dropping it doesn't interrupt a `#[once]` function running inside it.
///
/// A function that borrows data can't outlive its caller. To let such a function finish, wrap the
/// future that owns the data, such as the handler for one message. In an HTTP or gRPC server, use
/// `http::FinishLayer` to wrap each request.
///
/// `future` is polled in the caller's task. If it is dropped after the work has started, it runs to
/// completion in a new task. Otherwise, nothing is spawned.
///
/// Because the caller keeps running, this protects even a function that has `on_drop = cancel`. The
/// same is true of `http::FinishLayer`.
///
/// The work has *started* once a call with `at_most_once` inside `future` begins running its body
/// or its `recover`. Replaying a saved result or waiting for a lock doesn't count, and neither does
/// a call in a spawned task.
///
/// Once the work has started, [`shutdown`](crate::LockManager::shutdown) waits for `future` to
/// finish, and lets it acquire more locks. For this reason, wrap a single unit of work rather than
/// an endless loop.
///
/// # Cancel safety
///
/// If `future` is dropped before the work has started, it is cancelled. After that, dropping it
/// moves it to a new task, where it continues as if its caller were still waiting. It keeps the
/// caller's span, lock manager and locks, but no other task-local values. Its output is discarded.
///
/// A timeout, `select!` or `try_join!` inside `future` still drops the futures that it wraps. A
/// timeout outside `future` doesn't apply to the new task, so if `future` might hang, give it its
/// own generous timeout.
///
/// # Examples
///
/// ```
/// use distlock::{LockError, LockManager, finish_on_drop, once};
/// use std::time::Duration;
/// use tokio::time::{sleep, timeout};
///
/// #[once(key = "order:<id>", idempotent = "30d")]
/// async fn ship(id: &str) -> Result<u32, LockError> {
///     sleep(Duration::from_millis(50)).await;
///     Ok(7)
/// }
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), LockError> {
/// LockManager::in_memory().install()?;
/// let message = String::from("42");
/// let handling = finish_on_drop(async move { ship(&message).await });
/// let _ = timeout(Duration::from_millis(10), handling).await;
///
/// // The function continued after the timeout, so a retry returns its result.
/// assert_eq!(ship("42").await?, 7);
/// # Ok(()) }
/// ```
pub fn finish_on_drop<F>(future: F) -> FinishOnDrop<F::Output>
where
    F: Future + Send + 'static,
{
    FinishOnDrop(Detachable::new(Started::of_whole_future(), future))
}

/// The future returned by [`finish_on_drop`], which resolves to `T`.
#[must_use = "nothing runs until this is awaited"]
pub struct FinishOnDrop<T>(Detachable<T>);

impl<T> Future for FinishOnDrop<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        self.0.poll(cx)
    }
}

impl<T> fmt::Debug for FinishOnDrop<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FinishOnDrop").finish_non_exhaustive()
    }
}
