//! Tests which calls `suspend` and `resume` reject, and that a ticket is kept secret.

use std::time::Duration;

use distlock::__private::lock_token;
use distlock::store::{
    Acquired, Answer, Boxed, Lock, Released, Renewed, Store, StoreError, Unsupported,
};
use distlock::{LockError, LockManager, LockRequest, MemoryStore, Mode, Ticket};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tracing::Level;

use crate::calls::{Body, FOREVER, acquire_and_release, hold};
use crate::events::{capture_logs, expect_event, logs_containing};
use crate::fixture::{Fixture, base_builder};

async fn suspend(request: LockRequest, duration: Duration) -> Result<Ticket, LockError> {
    hold(request).await.suspend(duration).boxed().await
}

fn must_not_run() -> BoxFuture<'static, Result<(), LockError>> {
    async { panic!("the body has run") }.boxed()
}

#[track_caller]
fn assert_rejected(error: &LockError, method: &str, advice: &str) {
    assert!(
        matches!(error, LockError::InvalidOption { option, .. } if *option == method)
            && error.to_string().contains(advice),
        "expected an error about {advice}, but got: {error}"
    );
}

/// Returns lock requests for the key `k` that can't be suspended or resumed. Each request is paired
/// with a substring of the expected error message.
fn unsupported(locks: &LockManager) -> [(LockRequest, &'static str); 4] {
    let min_hold = Duration::from_millis(100);
    [
        (locks.lock_all(["k", "l"]), "one key"),
        (locks.lock("k").permits(2), "`permits`"),
        (locks.lock("k").mode(Mode::Read), "`mode`"),
        (locks.lock("k").min_hold(min_hold), "`min_hold`"),
    ]
}

#[tokio::test]
async fn the_lock_is_released_if_suspend_is_rejected() {
    let store = Fixture::memory().await;
    for (request, advice) in unsupported(&store.locks) {
        let error = suspend(request, FOREVER).await.unwrap_err();
        assert_rejected(&error, "suspend", advice);
        store.until_free("k").await;
    }

    for duration in [Duration::ZERO, Duration::from_millis(99), Duration::MAX] {
        let error = suspend(store.locks.lock("k"), duration).await.unwrap_err();
        assert_rejected(&error, "suspend", "between 100ms and 24h");
        assert!(!store.is_locked("k").await);
    }
}

#[tokio::test]
async fn a_ticket_stays_valid_if_resume_is_rejected() {
    let store = Fixture::memory().await;
    let ticket = suspend(store.other.lock("k"), FOREVER).await.unwrap();
    let resume = || store.locks.lock("k").resume(&ticket);

    for (request, advice) in unsupported(&store.locks) {
        let outcome = request.resume(&ticket).run(must_not_run()).await;
        assert_rejected(&outcome.unwrap_err(), "resume", advice);
    }
    let outcome = resume()
        .idempotent(FOREVER)
        .name("work")
        .run(must_not_run())
        .await;
    assert_rejected(&outcome.unwrap_err(), "resume", "`idempotent`");
    let outcome = Box::pin(resume().lead(|_| async {})).await;
    assert_rejected(&outcome.unwrap_err(), "resume", "leader");

    acquire_and_release(resume()).await;
}

#[tokio::test]
async fn a_lock_is_not_suspended_while_a_blocking_closure_runs() {
    let store = Fixture::memory().await;
    let (guard, body) = (hold(store.locks.lock("k")).await, Body::default());
    let (runtime, work) = (tokio::runtime::Handle::current(), body.clone());
    let block = move || runtime.block_on(work.future(Ok::<_, ()>(()))).unwrap();
    let closure = tokio::spawn(guard.lease().spawn_blocking(block));
    body.until_running().await;

    let outcome = guard.suspend(FOREVER).await;
    let is_locked = store.is_locked("k").await;
    body.finish();
    assert_rejected(&outcome.unwrap_err(), "suspend", "`spawn_blocking`");
    assert!(is_locked);

    closure.await.unwrap().unwrap();
    store.until_free("k").await;
}

/// A nested `resume` must not reenter the lock, because it would then succeed with a ticket that
/// has already been used.
#[tokio::test]
async fn resuming_a_lock_that_the_task_already_holds_fails_with_a_deadlock_error() {
    let store = Fixture::memory().await;
    let ticket = suspend(store.other.lock("k"), FOREVER).await.unwrap();
    let resume = || store.locks.lock("k").resume(&ticket);

    let nested = resume().run(must_not_run()).boxed();
    let error = resume().run(nested).await.unwrap_err();
    assert!(matches!(error, LockError::WouldDeadlock { .. }), "{error}");
}

#[tokio::test]
async fn suspend_and_resume_fail_on_a_custom_store_that_does_not_implement_transfer() {
    #[derive(Debug)]
    struct Custom(MemoryStore);

    impl Store for Custom {
        harness::forward_store!(0: capabilities, connect, check, acquire, renew, release);
    }

    let builder = base_builder().store(Custom(MemoryStore::new()));
    let locks = builder.build().await.unwrap();
    let error = suspend(locks.lock("k"), FOREVER).await.unwrap_err();
    assert_rejected(&error, "suspend", "`Store::transfer`");

    let ticket = uuid::Uuid::new_v4().to_string();
    let outcome = locks.lock("k").resume(&ticket).run(must_not_run()).await;
    assert_rejected(&outcome.unwrap_err(), "resume", "`Store::transfer`");

    let guard = locks.lock("k").acquire().await.unwrap();
    let revoked = locks.revoke_token("k", lock_token(guard.lease())).await;
    assert!(revoked.unwrap_err().to_string().contains("revoke_token"));
}

#[tokio::test]
async fn a_ticket_appears_in_no_log_error_or_debug_output() {
    capture_logs();
    let (store, key) = (Fixture::memory().await, "ticket:secret");
    let ticket = suspend(store.other.lock(key), FOREVER).await.unwrap();
    expect_event(key, "suspended", Level::DEBUG).await;

    let resume = || store.locks.lock(key).resume(&ticket);
    let (request, guard) = (format!("{:?}", resume()), hold(resume()).await);
    let error = resume().acquire().await.unwrap_err();
    let shown = format!("{ticket:?} {request} {guard:?} {error} {error:?}");
    guard.release().await.unwrap();

    assert!(!shown.contains(ticket.as_ref()), "{shown}");
    for level in [
        Level::TRACE,
        Level::DEBUG,
        Level::INFO,
        Level::WARN,
        Level::ERROR,
    ] {
        assert_eq!(logs_containing(level, ticket.as_ref()), [""; 0]);
    }
    assert_eq!(logs_containing(Level::ERROR, key), [""; 0]);
}

#[tokio::test]
async fn a_ticket_round_trips_through_a_json_string() {
    let store = Fixture::memory().await;
    let ticket = suspend(store.other.lock("k"), FOREVER).await.unwrap();

    let json = serde_json::to_string(&ticket).unwrap();
    assert_eq!(json, format!("\"{ticket}\""));

    let received: Ticket = serde_json::from_str(&json).unwrap();
    acquire_and_release(store.locks.lock("k").resume(received)).await;
}

#[test]
fn a_lock_can_be_suspended_and_extended_without_a_runtime() {
    let locks = LockManager::in_memory();
    let guard = locks.lock("k").acquire_blocking().unwrap();
    let ticket = guard.suspend(FOREVER).unwrap();
    locks.extend_blocking("k", &ticket, FOREVER).unwrap();

    let busy = locks.lock("k").acquire_blocking().unwrap_err();
    assert!(
        busy.is_busy() && !busy.to_string().contains("crashed"),
        "{busy}"
    );
    let resumed = locks.lock("k").resume(ticket).acquire_blocking();
    resumed.unwrap().release().unwrap();
}
