//! `LockRequest`, the builder for a single call that doesn't use the attribute.

use std::fmt;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use super::resume::Resume;
use crate::call::{
    BlockingGuard, Engine, LockGuard, Prepared, acquire_guard, by_outcome, of_prepared, run,
};
use crate::request::{Acquisition, Identity};
use crate::types::key::{Key, Keys};
use crate::types::options::{Mode, OnLost, Options, Release};
use crate::{Backoff, LockError};

/// A builder for acquiring a lock without using the attribute.
///
/// The options have the same names as the attribute's arguments. Any option that you don't set uses
/// the lock manager's default.
///
/// # Examples
///
/// ```
/// use distlock::{LockError, LockManager};
/// use std::time::Duration;
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), LockError> {
/// let locks = LockManager::in_memory();
/// let guard = locks.lock("report:42").ttl(Duration::from_secs(10)).retry(3).acquire().await?;
/// assert_eq!(guard.ttl(), Duration::from_secs(10));
/// guard.release().await
/// # }
/// ```
#[must_use = "nothing is locked until `acquire` or `run` is awaited"]
pub struct LockRequest {
    pub(crate) engine: Arc<Engine>,
    pub(crate) keys: Vec<String>,
    /// Whether the keys came from `key!`, so that brackets in them can't be a forgotten placeholder.
    #[cfg(feature = "idempotent")]
    pub(crate) is_filled_in: bool,
    pub(crate) options: Options,
    pub(crate) resume: Option<Resume>,
}

/// # Take the lock
impl LockRequest {
    /// Acquires the lock, runs `future`, and then releases the lock.
    ///
    /// If the lock is lost, `future` is cancelled at the next `.await` that has to wait. A failure
    /// to release the lock doesn't affect the result.
    ///
    /// # Errors
    ///
    /// Returns any error from `future` or from [`acquire`](Self::acquire), or [`LockError::Lost`]
    /// if the lock is lost. If `E` comes from another crate and doesn't implement
    /// `From<LockError>`, use [`run_or_else`](Self::run_or_else).
    ///
    /// # Cancel safety
    ///
    /// Dropping the returned future also drops `future` and releases the lock.
    pub fn run<T, E, F>(self, future: F) -> impl Future<Output = Result<T, E>>
    where
        F: Future<Output = Result<T, E>>,
        E: From<LockError>,
    {
        run(
            of_prepared(self.prepare(Identity::default())),
            Box::pin(future),
            by_outcome(),
        )
    }

    /// Acquires the lock, and returns a guard that holds it until the guard is released or dropped.
    ///
    /// While you hold the guard, don't call a function that locks the same key. That function can't
    /// acquire the lock until you release the guard.
    ///
    /// # Errors
    ///
    /// - [`LockError::Busy`] if another caller holds the lock.
    /// - [`LockError::Store`] if the store is unreachable or rejects the request.
    /// - [`LockError::WouldDeadlock`] if called inside a function that holds the same lock.
    /// - [`LockError::UpgradeNotSupported`] if called inside a function that shares the same lock
    ///   with other holders.
    /// - [`LockError::InvalidKey`], [`LockError::InvalidOption`], [`LockError::ForeignValue`] or
    ///   [`LockError::ShuttingDown`]. See each variant for its causes.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, nothing stays locked. If a request is already in flight and the
    /// store grants it, distlock releases the lock.
    #[doc(alias("try_lock", "try_acquire", "obtain"))]
    pub async fn acquire(self) -> Result<LockGuard, LockError> {
        let Prepared {
            engine,
            acquisition,
            ..
        } = self.prepare(Identity::default())?;

        let spans = acquisition.request.spans();
        let mut acquiring = pin!(acquire_guard(engine, acquisition));
        poll_fn(|cx| spans.in_scope(|| acquiring.as_mut().poll(cx))).await
    }

    /// Acquires the lock from synchronous code.
    ///
    /// This is the blocking version of [`acquire`](Self::acquire). It doesn't need a Tokio runtime.
    ///
    /// # Errors
    ///
    /// Returns the same errors as `acquire`.
    ///
    /// # Examples
    ///
    /// ```
    /// let locks = distlock::LockManager::connect_blocking("memory://")?;
    /// let guard = locks.lock("import").acquire_blocking()?;
    /// guard.lease().ensure_held()?;
    /// drop(guard); // returns when the lock is free
    /// locks.lock("import").acquire_blocking()?.release()?;
    /// # Ok::<_, distlock::LockError>(())
    /// ```
    pub fn acquire_blocking(self) -> Result<BlockingGuard, LockError> {
        self.engine
            .clone()
            .block_on(self.acquire())?
            .map(BlockingGuard::new)
    }
}

/// # Resume a suspended lock
#[cfg(feature = "idempotent")]
impl LockRequest {
    /// Takes over the lock that [`LockGuard::suspend`] returned `ticket` for, instead of acquiring a
    /// free one.
    ///
    /// Follow this method with [`run`](Self::run) or [`acquire`](Self::acquire). The lock is then
    /// renewed and released as usual. To make a suspension last longer, use
    /// [`extend`](crate::LockManager::extend) instead, which doesn't use up the ticket.
    ///
    /// The resumed lock has a fencing token only if this request sets
    /// [`fencing_token`](Self::fencing_token). That token is a new one, and is higher than the token
    /// that the lock had before it was suspended.
    ///
    /// **A ticket works only once**, even if the work fails or is cancelled. The exception is a
    /// store that loses its latest writes, for example in a failover to a lagging replica. A ticket
    /// that was used just before can then work again.
    ///
    /// The call never waits for the lock. It fails with [`LockError::InvalidTicket`] if the ticket
    /// is spent, expired or malformed. If the store fails, the call retries twice, or more often if
    /// you set [`retry`](Self::retry). After a [`LockError::Store`], the ticket may or may not
    /// have been spent, and it is safe to try it again. A spent ticket therefore doesn't prove that
    /// the work was done, so check your own data.
    ///
    /// The request must be for one exclusive lock, without `min_hold` or `idempotent`.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::{LockError, LockManager};
    /// use std::time::Duration;
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), LockError> {
    /// let locks = LockManager::in_memory();
    /// let guard = locks.lock("seat:12A").acquire().await?;
    /// let ticket = guard.suspend(Duration::from_secs(600)).await?.to_string();
    ///
    /// let book = || locks.lock("seat:12A").resume(&ticket).run(async { Ok(()) });
    /// book().await?;
    /// assert!(matches!(book().await, Err(LockError::InvalidTicket { .. })));
    /// # Ok(()) }
    /// ```
    #[doc(alias("restore_lock", "reclaim"))]
    pub fn resume(mut self, ticket: impl AsRef<str>) -> Self {
        let key = self.keys.first().map_or("", String::as_str);
        self.resume = Some(Resume::of(ticket.as_ref(), key));
        self
    }
}

/// # Expiry, waiting and retries
impl LockRequest {
    /// Sets the duration of the lease, which is renewed while the lock is held.
    ///
    /// If the holder crashes, the lock becomes available after about this long. The value must be
    /// between 100 ms and 24 h.
    #[doc(alias("lease_time", "expire", "expiry"))]
    pub fn ttl(self, ttl: Duration) -> Self {
        self.with(|options| options.ttl(ttl))
    }

    /// Sets the maximum time to wait for the lock.
    ///
    /// Callers wait in a queue, and acquire the lock in the order in which they arrived, across all
    /// processes. The maximum is 24 h. With zero, the call doesn't wait.
    ///
    /// A request to the store always has the whole
    /// [command timeout](crate::LockManagerBuilder::command_timeout), so the call can take longer
    /// than this if the store is slow.
    ///
    /// If you also set [`retry`](Self::retry), the wait is limited to the time that those retries
    /// would take.
    ///
    /// Redlock ([`LockManagerBuilder::redlock`](crate::LockManagerBuilder::redlock)) has no queue,
    /// so the call retries after random delays instead.
    #[doc(alias("timeout", "wait_time", "try_lock_for"))]
    pub fn wait(self, wait: Duration) -> Self {
        self.with(|options| options.wait(wait))
    }

    /// Sets how many times to retry if the lock is busy or the store doesn't respond.
    ///
    /// The call gives up when its retries run out, even if [`wait`](Self::wait) is longer.
    pub fn retry(self, retry: u32) -> Self {
        self.with(|options| options.retry(retry))
    }

    /// Sets the delays between retries.
    pub fn backoff(self, backoff: Backoff) -> Self {
        self.with(|options| options.backoff(backoff))
    }
}

/// # Read-write locks and semaphores
impl LockRequest {
    /// Sets whether other callers can hold the lock at the same time.
    ///
    /// The default is [`Mode::Exclusive`].
    ///
    /// Readers share the lock only with other readers. While a writer is waiting for the lock, new
    /// readers must also wait.
    ///
    /// This option isn't supported on Kubernetes, with bare keys on Redis, or with Redlock
    /// ([`LockManagerBuilder::redlock`](crate::LockManagerBuilder::redlock)).
    ///
    /// A writer that uses `retry` blocks new readers until its next attempt, but doesn't block
    /// other writers. After blocking readers for up to 1.5 s, the writer lets them in again for a
    /// while.
    ///
    /// If such a writer requests several keys, Redis and PostgreSQL block new readers on all of
    /// those keys. The other stores block new readers only on the keys that currently have readers.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::{LockError, LockManager, Mode};
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), LockError> {
    /// let locks = LockManager::in_memory();
    /// let one = locks.lock("prices").mode(Mode::Read).acquire().await?;
    /// let other = locks.lock("prices").mode(Mode::Read).acquire().await?;
    /// let writer = locks.lock("prices").mode(Mode::Write).acquire().await;
    /// assert!(writer.is_err_and(|error| error.is_busy()));
    /// # one.release().await?;
    /// # other.release().await }
    /// ```
    #[doc(alias("rwlock", "read_lock", "write_lock"))]
    pub fn mode(self, mode: Mode) -> Self {
        self.with(|options| options.mode(mode))
    }

    /// Sets how many calls can hold the lock at the same time, across all processes.
    ///
    /// The value must be between 1 and 10,000.
    ///
    /// When callers specify different limits, the smallest limit applies to all of them. You can
    /// therefore change the limit while your service is running.
    ///
    /// This option isn't supported on Kubernetes, with bare keys on Redis, or with Redlock
    /// ([`LockManagerBuilder::redlock`](crate::LockManagerBuilder::redlock)).
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::{LockError, LockManager};
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), LockError> {
    /// let locks = LockManager::in_memory();
    /// let one = locks.lock("geocoder").permits(2).acquire().await?;
    /// let other = locks.lock("geocoder").permits(2).acquire().await?;
    /// let third = locks.lock("geocoder").permits(2).acquire().await;
    /// assert!(third.is_err_and(|error| error.is_busy()));
    /// # one.release().await?;
    /// # other.release().await }
    /// ```
    #[doc(alias("semaphore", "concurrency_limit"))]
    pub fn permits(self, permits: u32) -> Self {
        self.with(|options| options.permits(permits))
    }
}

/// # Hold and release the lock
impl LockRequest {
    /// Sets whether acquiring the lock also returns a [`FencingToken`](crate::FencingToken).
    ///
    /// The default is `false`.
    pub fn fencing_token(self, fencing_token: bool) -> Self {
        self.with(|options| options.fencing_token(fencing_token))
    }

    /// Sets what happens to the work if the lock is lost.
    ///
    /// The default is [`OnLost::Cancel`].
    pub fn on_lost(self, on_lost: OnLost) -> Self {
        self.with(|options| options.on_lost(on_lost))
    }

    /// Sets a time limit after which the work is stopped, even if it hasn't finished.
    ///
    /// By default, there is no limit. The limit must not be shorter than [`ttl`](Self::ttl). The
    /// timer restarts if the work runs again after `recover`.
    #[doc(alias("lock_at_most_for"))]
    pub fn max_hold(self, max_hold: Duration) -> Self {
        self.with(|options| options.max_hold(max_hold))
    }

    /// Sets the minimum time to hold the lock, measured from when the work starts.
    ///
    /// The lock stays held even if the work fails or is dropped. The call returns without waiting
    /// for this time to pass. Combine this option with [`permits`](Self::permits) and
    /// [`wait`](Self::wait) to enforce a rate limit across all processes.
    ///
    /// `min_hold` can be at most half of the [`ttl`](Self::ttl). If you don't set `ttl`, distlock
    /// raises the default to fit `min_hold`. You can't use this option for an idempotent call, or
    /// inside a function that holds the same key.
    ///
    /// When a call finishes early, it shortens its lease with one more request. If the process then
    /// exits, the lock expires about a second after `min_hold`. The same goes for a guard that you
    /// [`release`](LockGuard::release). If the process exits during the work, or after dropping the
    /// call or guard, the lock stays held for up to a whole `ttl`.
    ///
    /// A [shutdown](crate::LockManager::shutdown) neither waits for `min_hold` nor cuts it short.
    /// The lock stays in the store, and expires when the time is up. On etcd, ZooKeeper and
    /// Kubernetes, it can take longer to expire, as it does after a crash.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::{LockError, LockManager};
    /// use std::time::Duration;
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), LockError> {
    /// let locks = LockManager::in_memory();
    /// let remind = || {
    ///     let request = locks.lock("reminder").min_hold(Duration::from_secs(600));
    ///     request.run(async { Ok::<_, LockError>(()) })
    /// };
    /// remind().await?;
    /// assert!(remind().await.is_err_and(|error| error.is_busy()));
    /// # Ok(()) }
    /// ```
    #[doc(alias("rate_limit", "lock_at_least_for"))]
    pub fn min_hold(self, min_hold: Duration) -> Self {
        self.with(|options| options.min_hold(min_hold))
    }

    /// Sets whether the lock is renewed while it is held.
    ///
    /// The default is `true`. Without renewals, the work must finish within the `ttl`.
    #[doc(alias("extend", "renew", "keep_alive"))]
    pub fn watchdog(self, watchdog: bool) -> Self {
        self.with(|options| options.watchdog(watchdog))
    }

    /// Sets whether this call can reuse a lock that the calling function already holds.
    ///
    /// If `true`, which is the default, the inner call uses the outer call's lock. If `false`, the
    /// inner call fails with [`LockError::WouldDeadlock`].
    pub fn reentrant(self, reentrant: bool) -> Self {
        self.with(|options| options.reentrant(reentrant))
    }

    /// Sets whether [`run`](Self::run) waits for the store to confirm that the lock was released.
    ///
    /// The default is [`Release::Confirmed`].
    pub fn release(self, release: Release) -> Self {
        self.with(|options| options.release(release))
    }
}

impl LockRequest {
    /// Applies `set` to the options.
    pub(crate) fn with(mut self, set: impl FnOnce(Options) -> Options) -> Self {
        self.options = set(self.options);
        self
    }

    /// Validates the keys and options, and fills in the lock manager's defaults, without contacting
    /// the store.
    pub(crate) fn prepare(self, identity: Identity) -> Result<Prepared, LockError> {
        let keys: Result<Vec<Key>, LockError> = self.keys.into_iter().map(Key::new).collect();
        let keys = Keys::new(keys?)?;
        let request = match self.resume {
            None => self.engine.request(keys, &self.options, None, identity)?,
            Some(resume) => resume.request(&self.engine, keys, &self.options)?,
        };

        Ok(Prepared {
            engine: self.engine,
            acquisition: Acquisition::new(request),
            level: None,
        })
    }
}

impl fmt::Debug for LockRequest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockRequest")
            .field("keys", &self.keys)
            .field("options", &self.options)
            .finish_non_exhaustive()
    }
}
