//! `finish_on_drop`: a future survives its drop once an at-most-once call has begun inside it.

use std::fmt;
use std::pin::Pin;
use std::task::{Context, Poll};

use super::finish::Detachable;
use crate::call::Started;

/// Lets `future` run to its end if it is dropped after a `#[once]` function has begun inside it.
///
/// A function that borrows can't outlive its caller. Wrap the future that owns what it borrows,
/// such as the handling of one message. For an HTTP or gRPC server, `http::FinishLayer` wraps each
/// request.
///
/// `future` is polled in the caller's task, so nothing is spawned unless it is dropped. It has
/// *begun* once the body of a call with `at_most_once` has started in it, or that call's `recover`.
/// A replay, a wait for a lock, and a call in a spawned task don't count.
///
/// Once it has begun, [`shutdown`](crate::LockManager::shutdown) waits for its end, and grants it
/// further locks. So wrap one unit of work, and not an endless loop.
///
/// # Cancel safety
///
/// Before `future` has begun, a drop cancels it. Afterwards, a drop moves it to a new task, where
/// it goes on as if its caller had stayed. It keeps the caller's span, lock manager and locks, but
/// no other task-local values. Its output is discarded.
///
/// A timeout, a `select!` or a `try_join!` inside `future` still drops what it wraps. A timeout outside
/// doesn't limit the new task, so give `future` a long one of its own if it may hang.
///
/// # Examples
///
/// ```
/// use distlock::{LockError, LockManager, finish_on_drop, once};
/// use std::time::Duration;
/// use tokio::time::{sleep, timeout};
///
/// #[once(key = "order:<id>")]
/// async fn pay(id: &str) -> Result<u32, LockError> {
///     sleep(Duration::from_millis(50)).await;
///     Ok(7)
/// }
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), LockError> {
/// LockManager::in_memory().install()?;
/// let message = String::from("42");
/// let handling = finish_on_drop(async move { pay(&message).await });
/// let _ = timeout(Duration::from_millis(10), handling).await;
///
/// // The payment went on after the timeout, so a retry gets its result.
/// assert_eq!(pay("42").await?, 7);
/// # Ok(()) }
/// ```
pub fn finish_on_drop<F>(future: F) -> FinishOnDrop<F::Output>
where
    F: Future + Send + 'static,
{
    FinishOnDrop(Detachable::new(Started::of_whole_future(), future))
}

/// The future of [`finish_on_drop`], with the output `T`.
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
