//! `LockRequest`: the builder for one call, without the attribute.

use std::fmt;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use crate::call::{
    BlockingGuard, Engine, LockGuard, Prepared, acquire_guard, by_outcome, of_prepared, run,
};
use crate::request::{Acquisition, Identity};
use crate::types::key::{Key, Keys};
use crate::types::options::{Mode, OnLost, Options, Release};
use crate::{Backoff, LockError};

/// Asks for a lock without the attribute. The options have the same names as the attribute's
/// arguments. Options that you don't set come from the lock manager.
///
/// # Examples
///
/// ```
/// use distlock::{LockError, LockManager};
/// use std::time::Duration;
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), LockError> {
/// let locks = LockManager::in_memory();
/// let guard = locks.lock("report:2026-11").ttl(Duration::from_secs(5)).retry(3).acquire().await?;
/// assert_eq!(guard.ttl(), Duration::from_secs(5));
/// guard.release().await
/// # }
/// ```
#[must_use = "nothing is locked until `acquire` or `run` is awaited"]
pub struct LockRequest {
    pub(crate) engine: Arc<Engine>,
    pub(crate) keys: Vec<String>,
    pub(crate) options: Options,
}

/// # Take the lock
impl LockRequest {
    /// Runs `future` while the lock is held, and then frees the lock. If the lock is lost, `future`
    /// is stopped at its next `.await`. A release that fails doesn't change the result.
    ///
    /// # Errors
    ///
    /// Those of `future`, those of [`acquire`](Self::acquire), and [`LockError::Lost`]. If `E` is
    /// a type of another crate without `From<LockError>`, use [`run_or_else`](Self::run_or_else).
    ///
    /// # Cancel safety
    ///
    /// If the returned future is dropped, `future` is dropped, too, and the lock is freed.
    pub fn run<T, E, F>(self, future: F) -> impl Future<Output = Result<T, E>>
    where
        F: Future<Output = Result<T, E>>,
        E: From<LockError>,
    {
        run(
            of_prepared(self.prepare(Identity::default())),
            future,
            by_outcome(),
        )
    }

    /// Takes the lock, and keeps it until the guard is released or dropped.
    ///
    /// While you hold the guard, don't call a function that locks the same key. It would wait for
    /// your own guard.
    ///
    /// # Errors
    ///
    /// - [`LockError::Busy`] if somebody else holds the lock.
    /// - [`LockError::Store`] if the store can't be reached, or refuses the request.
    /// - [`LockError::WouldDeadlock`] inside a function that holds the same lock.
    /// - [`LockError::UpgradeNotSupported`] inside a function that shares the same lock with
    ///   others.
    /// - [`LockError::InvalidKey`], [`LockError::InvalidOption`], [`LockError::ForeignValue`] and
    ///   [`LockError::ShuttingDown`], as described there.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, nothing stays locked. A request that is in flight is undone when
    /// it arrives.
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

    /// Takes the lock as [`acquire`](Self::acquire) does, from synchronous code. It needs no Tokio
    /// runtime.
    ///
    /// # Errors
    ///
    /// Those of `acquire`.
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

/// # Expiry, waiting and retries
impl LockRequest {
    /// Sets the length of the lease, which is renewed while the lock is held. After a crash, the
    /// lock is free after about this time. Range: 100 ms to 24 h.
    #[doc(alias("lease_time", "expire", "expiry"))]
    pub fn ttl(self, ttl: Duration) -> Self {
        self.with(|options| options.ttl(ttl))
    }

    /// Waits in a queue for the lock, for this time at most. Callers get the lock in the order in
    /// which they came, over all processes. Range: up to 24 h. With zero, the call doesn't wait.
    ///
    /// If you also set [`retry`](Self::retry), the call waits no longer than this number of
    /// attempts would take.
    ///
    /// Over several independent servers
    /// ([`LockManagerBuilder::redlock`](crate::LockManagerBuilder::redlock)) there is no queue. The
    /// call asks again after random pauses.
    #[doc(alias("timeout", "wait_time", "try_lock_for"))]
    pub fn wait(self, wait: Duration) -> Self {
        self.with(|options| options.wait(wait))
    }

    /// Sets how often to ask again if the lock is busy or the store doesn't answer.
    pub fn retry(self, retry: u32) -> Self {
        self.with(|options| options.retry(retry))
    }

    /// Sets the pauses between these attempts.
    pub fn backoff(self, backoff: Backoff) -> Self {
        self.with(|options| options.backoff(backoff))
    }
}

/// # Read-write locks and semaphores
impl LockRequest {
    /// Sets whether others may hold the lock at the same time. Default: [`Mode::Exclusive`].
    ///
    /// Readers share the lock with readers only. While a writer waits for the lock, new readers
    /// have to wait, too.
    ///
    /// Not available over several independent servers
    /// ([`LockManagerBuilder::redlock`](crate::LockManagerBuilder::redlock)).
    ///
    /// A writer with `retry` keeps new readers out until its next attempt, for up to 1.5 s, and
    /// then lets them in for a while. It keeps no other writer out. With several keys, Redis and
    /// PostgreSQL keep readers from all of them, and the other stores only from those that are
    /// being read.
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

    /// Sets how many calls may hold the lock at the same time, over all processes. Range: 1 to
    /// 10,000.
    ///
    /// While callers ask for different numbers, the smallest one counts for all of them. So you can
    /// change the number while the service runs.
    ///
    /// Not available over several independent servers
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
    /// Sets whether the lock brings a [`FencingToken`](crate::FencingToken). Default: `false`.
    pub fn fencing_token(self, fencing_token: bool) -> Self {
        self.with(|options| options.fencing_token(fencing_token))
    }

    /// Sets what happens to the work when the lock is lost. Default: [`OnLost::Cancel`].
    pub fn on_lost(self, on_lost: OnLost) -> Self {
        self.with(|options| options.on_lost(on_lost))
    }

    /// Stops the work after this time, even if it isn't finished. Default: no limit. Must not be
    /// shorter than [`ttl`](Self::ttl). It counts anew for a rerun after `recover`.
    #[doc(alias("lock_at_most_for"))]
    pub fn max_hold(self, max_hold: Duration) -> Self {
        self.with(|options| options.max_hold(max_hold))
    }

    /// Keeps the lock for at least this time after the work has begun, also if that fails or is
    /// dropped. The call returns without waiting for it. With [`permits`](Self::permits) and
    /// [`wait`](Self::wait), this is a rate limit over all processes.
    ///
    /// It can be at most half of the [`ttl`](Self::ttl). Without one, the lock manager's is raised
    /// as far as needed. An idempotent call can't have it, nor can a call inside a function that
    /// holds the same key.
    ///
    /// A [shutdown](crate::LockManager::shutdown) neither waits for this time nor cuts it short. It
    /// leaves the lock in the store, where it expires then. On etcd, ZooKeeper and Kubernetes that
    /// can take longer, as after a crash.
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

    /// Sets whether the lock is renewed while it is held. Default: `true`. Without renewals, the
    /// work has to end within the `ttl`.
    #[doc(alias("extend", "renew", "keep_alive"))]
    pub fn watchdog(self, watchdog: bool) -> Self {
        self.with(|options| options.watchdog(watchdog))
    }

    /// Sets what happens if the calling function already holds the same lock. With `true`, the
    /// default, the inner call uses the lock of the outer one. With `false`, it fails with
    /// [`LockError::WouldDeadlock`].
    pub fn reentrant(self, reentrant: bool) -> Self {
        self.with(|options| options.reentrant(reentrant))
    }

    /// Sets whether [`run`](Self::run) waits until the store has confirmed that the lock is free.
    /// Default: [`Release::Confirmed`].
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

    /// Validates the keys and options, and fills in the lock manager's defaults. Sends nothing.
    pub(crate) fn prepare(self, identity: Identity) -> Result<Prepared, LockError> {
        let validate = if self.options.origin().uses_own_record() {
            Key::of_own_record
        } else {
            Key::new
        };
        let keys: Result<Vec<Key>, LockError> = self.keys.into_iter().map(validate).collect();
        let request = self
            .engine
            .request(Keys::new(keys?)?, &self.options, None, identity)?;
        Ok(Prepared {
            engine: self.engine,
            acquisition: Acquisition::new(request),
            lease: None,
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
