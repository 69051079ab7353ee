//! Helpers for acquiring locks, and for calls that run until the test lets them finish.

use std::sync::LazyLock;
use std::time::Duration;

use distlock::{Backoff, LockError, LockGuard, LockManager, LockRequest, LostReason};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tracing::Dispatch;

use harness::eventually::{eventually, soon};

/// A ttl that is longer than any test. If a lock with this ttl is free, it must have been released,
/// because it can't have expired.
pub(crate) const FOREVER: Duration = Duration::from_secs(600);

/// The shortest ttl that the gate allows. A test that uses it waits 10 s for a renewal, and can
/// survive a stall of the same length.
pub(crate) const GATE_TTL: Duration = Duration::from_secs(30);

/// The ttl for the long suite's tests that wait for a real renewal or expiry.
pub(crate) const SHORT_TTL: Duration = Duration::from_secs(6);

/// The error type of the locked functions in these tests.
#[derive(Debug)]
pub(crate) enum Failure {
    Lock(LockError),
    Body,
}

impl From<LockError> for Failure {
    fn from(error: LockError) -> Self {
        Self::Lock(error)
    }
}

impl Failure {
    /// Returns why the lock was lost. Panics on any other error.
    pub(crate) fn lost(&self) -> LostReason {
        match self {
            Self::Lock(LockError::Lost { reason, .. }) => *reason,
            other => panic!("not lost, but {other:?}"),
        }
    }
}

/// Returns a backoff of a few milliseconds, so that retries don't slow down a test.
pub(crate) fn fast_backoff() -> Backoff {
    Backoff::new(Duration::from_millis(5), Duration::from_millis(20)).unwrap()
}

/// Acquires a lock, and retries if a request times out, which can happen on a slow machine.
pub(crate) async fn hold(request: LockRequest) -> LockGuard {
    soon(
        "the lock",
        Box::pin(request.retry(u32::MAX).backoff(fast_backoff()).acquire()),
    )
    .await
    .unwrap()
}

/// Releases a lock and asserts that it wasn't lost. A timeout is fine, because the watchdog retries
/// the release.
pub(crate) async fn release(guard: LockGuard) {
    if let Err(error) = guard.release().await {
        assert!(
            matches!(error, LockError::Store { .. }) && error.is_transient(),
            "{error}"
        );
    }
}

/// Acquires a lock as soon as it is free, and releases it.
pub(crate) async fn lock_and_release(manager: &LockManager, key: &str) {
    release(hold(manager.lock(key)).await).await;
}

/// Acquires a lock and releases it. Unlike [`lock_and_release`], this doesn't retry, and panics on
/// any error.
pub(crate) async fn acquire_and_release(request: LockRequest) {
    let guard = Box::pin(request.acquire()).await.unwrap();
    guard.release().await.unwrap();
}

/// The body of a locked function, which keeps running until the test lets it finish.
#[derive(Clone, Default)]
pub(crate) struct Body {
    starts: watch::Sender<usize>,
    may_finish: watch::Sender<bool>,
}

impl Body {
    /// Records that the body has started, and returns `outcome` once the test has called `finish`.
    pub(crate) async fn future<T, E>(self, outcome: Result<T, E>) -> Result<T, E> {
        self.starts.send_modify(|starts| *starts += 1);
        self.may_finish
            .subscribe()
            .wait_for(|may| *may)
            .await
            .unwrap();
        outcome
    }

    pub(crate) fn starts(&self) -> usize {
        *self.starts.borrow()
    }

    pub(crate) fn is_running(&self) -> bool {
        self.may_finish.receiver_count() > 0
    }

    pub(crate) fn finish(&self) {
        self.may_finish.send_replace(true);
    }

    /// Polls `call` until the body starts, then drops it.
    pub(crate) async fn drop_midway(&self, call: impl Future) {
        tokio::select! {
            _ = Box::pin(call) => panic!("the call has ended early"),
            () = self.until_running() => {}
        }
    }

    /// Waits until the body has started.
    pub(crate) async fn until_running(&self) {
        eventually("the body to begin", || async { self.is_running() }).await;
    }
}

/// A running call that holds its lock until the test lets it finish. Meanwhile, the test can
/// interfere with the call.
pub(crate) struct Call<T = ()> {
    pub(crate) body: Body,
    task: JoinHandle<Result<T, Failure>>,
}

impl Call {
    /// Locks `key` with the given `ttl`, and returns once the body has started.
    pub(crate) async fn holding(manager: &LockManager, key: &str, ttl: Duration) -> Self {
        Self::holding_with_outcome(manager, key, ttl, Ok(())).await
    }
}

impl<T: Send + 'static> Call<T> {
    /// Like `holding`, but the body returns `outcome`.
    pub(crate) async fn holding_with_outcome(
        manager: &LockManager,
        key: &str,
        ttl: Duration,
        outcome: Result<T, Failure>,
    ) -> Self {
        let body = Body::default();
        let call = manager
            .lock(key)
            .ttl(ttl)
            .retry(10)
            .run(body.clone().future(outcome));
        Self::of(body, tokio::spawn(call)).await
    }

    /// Wraps a spawned call, and returns once its body has started.
    pub(crate) async fn of(body: Body, task: JoinHandle<Result<T, Failure>>) -> Self {
        body.until_running().await;
        Self { body, task }
    }

    /// Waits for the call to return, without telling the body to finish. Asserts that the body's
    /// future was dropped.
    pub(crate) async fn ended(self) -> Result<T, Failure> {
        let outcome = soon("the call to end", self.task).await.unwrap();
        assert!(
            !self.body.is_running(),
            "the call returned before its body was dropped"
        );
        outcome
    }

    /// Lets the body finish, and returns the call's result.
    pub(crate) async fn finished(self) -> Result<T, Failure> {
        self.body.finish();
        self.ended().await
    }
}

/// Prevents concurrent tests from disabling the `tracing` callsites that a thread-local subscriber
/// needs.
///
/// While a process has only one subscriber, the first thread to reach a callsite decides whether
/// that callsite is enabled, and `tracing` caches the decision. If that thread has no subscriber,
/// the callsite is disabled. Once a second subscriber exists, `tracing` asks every subscriber
/// instead.
pub(crate) fn keep_callsites_enabled() {
    static SECOND_SUBSCRIBER: LazyLock<Dispatch> =
        LazyLock::new(|| Dispatch::new(tracing_subscriber::registry()));
    LazyLock::force(&SECOND_SUBSCRIBER);
}

/// Clears a key that is in doubt.
pub(crate) async fn clear_doubt(locks: &LockManager, key: &str) {
    let doubt = locks.doubt(key).await.unwrap().unwrap();
    assert!(locks.forget_doubt(&doubt).await.unwrap());
}
