//! `finish_on_drop`, which keeps a dropped future running for the locked functions inside it.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};

use super::finish::Detachable;
use crate::call::Started;

/// Wraps `future` so that dropping it doesn't interrupt a locked function running inside it.
///
/// A function that borrows data can't outlive its caller. To let such a function finish, wrap the
/// future that owns the data, such as the handler for one message. In an HTTP or gRPC server, use
/// `http::FinishLayer` to wrap each request.
///
/// `future` is polled in the caller's task. It moves to a new task only if it is dropped while it is
/// protected, and how long it then runs depends on the function:
///
/// - **A function that saves a result protects the rest of `future`**, because the code after the
///   call may still have to commit the function's work. Once a `#[once]` or `idempotent` call has
///   started its body or its `recover`, `future` runs to completion, even if the call has
///   `on_drop = cancel`. [`shutdown`](crate::LockManager::shutdown) waits for `future`, and lets it
///   acquire more locks. For this reason, wrap a single unit of work rather than an endless loop.
/// - **Any other locked function only postpones the drop.** `future` continues normally, and is
///   cancelled at its first `.await` at which no such function is running. A function that takes too
///   long is stopped at its `max_hold`. Without `max_hold`, it has one `ttl` from the drop, or from
///   its start if that is later.
///
/// Waiting for a lock or replaying a saved result doesn't protect `future`. Neither does a reader, a
/// guard, a leader, a call in a spawned task, or a plain function with an explicit
/// `on_drop = cancel`.
///
/// # Cancel safety
///
/// If `future` is dropped while it isn't protected, it is cancelled. Otherwise, it continues in a
/// new task. It keeps the caller's span, lock manager and locks, but no other task-local values. Its
/// output is discarded.
///
/// A timeout, `select!` or `try_join!` inside `future` still drops the futures that it wraps. A
/// timeout outside `future` doesn't apply to the new task, so if `future` saves a result and might
/// hang, give it its own generous timeout.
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
