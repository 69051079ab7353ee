//! The `release` option.

/// Whether a call waits for its lock to be released before it returns.
///
/// In the attribute, write `release = background` to change the default.
///
/// # Examples
///
/// ```
/// use distlock::{LockError, LockManager, Release};
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), LockError> {
/// let locks = LockManager::in_memory();
/// locks.lock("price:42").release(Release::Background).run(async { Ok(()) }).await
/// # }
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Release {
    /// The call returns once the store has confirmed that the lock was released.
    ///
    /// This is the default, because the confirmation is the final check that the lock was still
    /// held. If the store had lost the lock, the call returns
    /// [`LockError::Lost`](crate::LockError::Lost) rather than a result that another call may have
    /// overwritten.
    ///
    /// If the store is unreachable at that point, the call returns its result without this check,
    /// after waiting for at most `command_timeout`.
    #[default]
    Confirmed,
    /// The call returns as soon as the release has been sent.
    ///
    /// Over a network, this halves the duration of a short call. It has these consequences:
    ///
    /// - If the release reveals that the lock was lost, the call has already returned and can't
    ///   report the error. The loss still appears in the logs and metrics.
    /// - The next call from this process can acquire the lock as usual. A call from another process
    ///   may briefly find the lock busy, so give that call a `wait`.
    /// - If your code blocks the runtime immediately after the call, the lock may stay held for
    ///   another second.
    /// - Call [`LockManager::shutdown`](crate::LockManager::shutdown) before your program exits, to
    ///   wait for these releases. Otherwise, the last locks may stay held until their `ttl`
    ///   expires.
    ///
    /// A call that saves a result (`idempotent`) still waits for the confirmation, as do
    /// [`LockGuard::release`](crate::LockGuard::release), `blocking` functions, and calls made
    /// outside a Tokio runtime.
    Background,
}
