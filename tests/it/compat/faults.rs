//! Tests how a lock manager handles a backend that fails.

use std::sync::Arc;
use std::time::Duration;

use distlock::backend::{
    Attempt, Backend, BackendError, BoxFuture, Entry, MemoryBackend, Released, Route,
};
use distlock::test_util::TestBackend;
use distlock::{LockManager, LostReason};
use harness::eventually::{eventually, soon};
use rstest::rstest;
use tokio::sync::Notify;

use super::{HOUR, Wrapper, manager};

#[rstest]
#[case(BackendError::interrupted("closed"), 0, true)]
#[case(BackendError::passing("loading"), 0, false)]
#[case(BackendError::passing("loading"), 1, true)]
#[case(BackendError::lasting("wrong password"), 1, false)]
#[tokio::test]
async fn the_error_kind_determines_whether_to_retry(
    #[case] error: BackendError,
    #[case] retry: u32,
    #[case] succeeds: bool,
) {
    let (backend, is_passing) = (Wrapper::around(MemoryBackend::new()), error.is_passing());
    backend.state().error = Some(error);
    let error = manager(backend)
        .await
        .lock("k")
        .retry(retry)
        .acquire()
        .await
        .err();
    assert_eq!(
        error.map(|error| error.is_transient()),
        (!succeeds).then_some(is_passing)
    );
}

#[tokio::test]
async fn an_acquire_request_that_arrives_after_its_release_does_not_leak_the_lock() {
    let backend = Wrapper::around(MemoryBackend::new());
    let locks = manager(backend.clone()).await;
    backend.state().error = Some(BackendError::unanswered("timeout"));
    locks.lock("k").acquire().await.unwrap_err();
    eventually("the release to be repeated", async || {
        backend.state().releases >= 2
    })
    .await;
    let value = backend.state().values[0].clone();
    backend
        .acquire(
            Entry::new("k", &value, HOUR, HOUR),
            Attempt::First,
            &mut None,
        )
        .await
        .unwrap();
    eventually("the lock to be free", async || {
        locks.lock("k").acquire().await.is_ok()
    })
    .await;
}

#[derive(Default)]
struct Connection(Notify);

impl Route for Connection {
    fn release<'a>(&'a self, _: Entry<'a>) -> BoxFuture<'a, Result<Released, BackendError>> {
        self.0.notify_one();
        Box::pin(async { Ok(Released::NotHeld) })
    }
}

#[tokio::test]
async fn a_release_after_an_unanswered_request_uses_the_same_connection() {
    let (backend, connection) = (
        Wrapper::around(MemoryBackend::new()),
        Arc::new(Connection::default()),
    );
    backend.state().error = Some(BackendError::unanswered("timeout"));
    backend.state().route = Some(connection.clone());
    let locks = manager(backend).await;
    locks.lock("k").acquire().await.unwrap_err();
    soon("a release over the route", connection.0.notified()).await;
}

#[rstest]
#[case(|backend: &TestBackend| backend.refuse(1), "somebody-else")]
#[case(|backend: &TestBackend| backend.fail(1), "told to fail")]
#[case(|backend: &TestBackend| backend.drop_replies(1), "drop the reply")]
#[case(|backend: &TestBackend| backend.delay(HOUR), "drop the reply")]
#[tokio::test]
#[ignore = "races a clock"]
async fn faults_injected_into_the_test_backend_make_acquire_fail(
    #[case] fault: fn(&TestBackend),
    #[case] text: &str,
) {
    let backend = TestBackend::new();
    let builder = LockManager::builder()
        .backend(backend.clone())
        .command_timeout(Duration::from_millis(50));
    let locks = builder.build().await.unwrap();
    fault(&backend);
    let error = locks.lock("k").acquire().await.unwrap_err();
    assert!(error.to_string().contains(text), "{error}");
}

#[tokio::test]
async fn test_backend_reports_a_lost_lock_even_through_a_wrapper() {
    let backend = TestBackend::new();
    let locks = manager(Wrapper::around(backend.clone())).await;
    let guard = locks.lock("k").acquire().await.unwrap();
    assert!(backend.lose("k"));
    assert!(!guard.lease().is_held());
    assert_eq!(guard.lease().lost().await, LostReason::Gone);
}
