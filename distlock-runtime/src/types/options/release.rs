//! The option `release`.

/// Tells when a call returns after its function has ended. In the attribute, write
/// `release = background`.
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
    /// Once the store has confirmed that the lock is free.
    ///
    /// This is the default, because the confirmation is the last check of the lock. If the store
    /// had lost it, the call returns [`LockError::Lost`](crate::LockError::Lost), and not a result
    /// that another call may have overwritten. If the store can't be reached just then, the call
    /// returns its result without this check, after the `command_timeout` at most.
    #[default]
    Confirmed,
    /// As soon as the release is sent. Over a network, this halves the time of a short call.
    ///
    /// - A loss that only the release finds can't be returned any more. distlock logs and counts it
    ///   like any other loss.
    /// - The next call of this process gets the lock. A call of another process may find it busy
    ///   for a moment, so give it a `wait`.
    /// - If your code blocks the runtime right after the call, the lock may stay for another
    ///   second.
    /// - Before your program ends, call [`LockManager::shutdown`](crate::LockManager::shutdown). It
    ///   waits for these releases. Without it, the last locks may stay until their `ttl` is over.
    ///
    /// A call that saves a result (`idempotent`) still waits for the confirmation. So do
    /// [`LockGuard::release`](crate::LockGuard::release) and calls outside of a Tokio runtime.
    Background,
}
