//! Tests functions with two stacked lock attributes, one or both of which are idempotent. The upper
//! attribute acquires the outer lock, and the lower one acquires the inner lock.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use distlock::store::{Lock, Store};
use distlock::test_util::TestStore;
use distlock::{LockError, LockEventKind, LockManager, distributed_lock};
use tokio::time::{sleep, timeout};

use super::{SECOND, start};

#[test]
fn a_blocking_function_returns_an_in_doubt_error() {
    #[distributed_lock(key = "order", global, blocking, manager = locks, idempotent = "1h", at_most_once)]
    #[distributed_lock(key = "account", global, blocking, manager = locks)]
    fn pay(locks: &LockManager) -> Result<u32, LockError> {
        Err(LockError::NotInstalled)
    }

    let locks = LockManager::in_memory();
    assert!(matches!(pay(&locks), Err(LockError::NotInstalled)));
    assert!(matches!(pay(&locks), Err(LockError::InDoubt { .. })));
}

#[tokio::test(start_paused = true)]
async fn the_result_is_saved_even_if_the_inner_lock_is_lost() {
    #[distributed_lock(key = "order", global, idempotent = "1h", skip(store, charges))]
    #[distributed_lock(key = "account", global)]
    async fn pay(store: &TestStore, charges: &AtomicU32) -> Result<u32, LockError> {
        store.lose("account");
        Ok(charges.fetch_add(1, Ordering::Relaxed))
    }

    let (store, locks, _) = start().await;
    let charges = AtomicU32::new(0);
    assert!(matches!(
        locks.scope(pay(&store, &charges)).await,
        Err(LockError::Lost { .. })
    ));
    assert_eq!(locks.scope(pay(&store, &charges)).await.unwrap(), 0);
}

/// The call is interrupted either because it loses a lock or because it is dropped. The
/// interruption happens after the function has returned, while the inner lock is still being
/// released.
#[tokio::test(start_paused = true)]
async fn the_result_is_saved_if_the_call_is_interrupted_while_releasing_a_lock() {
    #[distributed_lock(
        key = "order:<id>",
        idempotent = "1h",
        skip(receipt, store),
        at_most_once
    )]
    #[distributed_lock(key = "account:<id>")]
    async fn pay(store: &TestStore, id: u32, receipt: u32) -> Result<u32, LockError> {
        store.delay(SECOND);
        Ok(receipt)
    }

    let (store, locks, _) = start().await;
    let lose = async {
        sleep(SECOND / 2).await;
        store.lose("order:1");
    };
    let (paid, ()) = tokio::join!(locks.scope(pay(&store, 1, 7)), lose);
    assert!(matches!(paid, Err(LockError::Lost { .. })), "{paid:?}");
    store.delay(Duration::ZERO);
    timeout(SECOND / 2, locks.scope(pay(&store, 2, 7)))
        .await
        .unwrap_err();
    sleep(10 * SECOND).await;
    let other = LockManager::builder()
        .store(store.clone())
        .build()
        .await
        .unwrap();
    for id in [1, 2] {
        assert_eq!(other.scope(pay(&store, id, 8)).await.unwrap(), 7);
    }
}

#[tokio::test(start_paused = true)]
async fn a_nested_calls_result_is_saved_if_it_is_dropped_while_releasing_a_lock() {
    #[distributed_lock(
        key = "order",
        global,
        idempotent = "1h",
        skip(receipt, store),
        at_most_once
    )]
    #[distributed_lock(key = "account", global)]
    async fn pay(store: &TestStore, receipt: u32) -> Result<u32, LockError> {
        store.delay(SECOND);
        Ok(receipt)
    }

    let (store, locks, _) = start().await;
    let outer = locks.lock("order").run(locks.scope(pay(&store, 7)));
    timeout(SECOND / 2, outer).await.unwrap_err();
    store.delay(Duration::ZERO);
    sleep(10 * SECOND).await;

    let other = LockManager::builder().store(store.clone());
    let other = other.build().await.unwrap();
    assert_eq!(other.scope(pay(&store, 8)).await.unwrap(), 7);
}

#[tokio::test]
async fn a_call_rejected_for_an_in_doubt_key_does_not_mark_its_other_key_as_in_doubt() {
    #[distributed_lock(key = "<upper>", idempotent = "1h", skip(lower), at_most_once)]
    #[distributed_lock(key = "<lower>", idempotent = "1h", skip(upper), at_most_once)]
    async fn pay(upper: &str, lower: &str) -> Result<u32, LockError> {
        Err(LockError::NotInstalled)
    }

    let locks = LockManager::in_memory();
    locks.scope(pay("order", "account")).await.unwrap_err();
    for (upper, lower) in [("order", "new"), ("new", "account")] {
        let refused = locks.scope(pay(upper, lower)).await;
        assert!(
            matches!(refused, Err(LockError::InDoubt { .. })),
            "{refused:?}"
        );
        assert_eq!(locks.doubt("new").await.unwrap(), None);
    }
}

#[tokio::test]
async fn recovering_a_result_clears_the_at_most_once_markers_of_both_keys() {
    #[distributed_lock(key = "order", idempotent = "1h", recover = find(), settle = "1m")]
    #[distributed_lock(key = "account", idempotent = "1h", at_most_once)]
    async fn pay() -> Result<u32, LockError> {
        Err(LockError::NotInstalled)
    }
    fn find() -> std::future::Ready<Result<Option<u32>, LockError>> {
        std::future::ready(Ok(Some(7)))
    }

    let store = TestStore::new();
    let connect = || LockManager::builder().store(store.clone()).build();
    let locks = connect().await.unwrap();
    locks.scope(pay()).await.unwrap_err();
    assert_eq!(locks.scope(pay()).await.unwrap(), 7);
    locks.shutdown(60 * SECOND).await;
    for key in ["order%distlock.mark", "account%distlock.mark"] {
        let mark = store.result(Lock::new(key, "", SECOND)).await;
        assert_eq!(mark.unwrap(), None, "{key}");
    }
}

#[tokio::test]
async fn a_retry_cannot_recover_if_its_fingerprint_does_not_match_on_the_inner_lock() {
    #[distributed_lock(key = "order", global, idempotent = "1h", skip(cents), recover = find(), settle = "1m")]
    #[distributed_lock(key = "account", global, idempotent = "1h", fingerprint = cents, at_most_once)]
    async fn pay(cents: u32) -> Result<u32, LockError> {
        Err(LockError::NotInstalled)
    }
    fn find() -> std::future::Ready<Result<Option<u32>, LockError>> {
        std::future::ready(Ok(Some(7)))
    }

    let locks = LockManager::in_memory();
    locks.scope(pay(500)).await.unwrap_err();

    let refused = locks.scope(pay(9_000)).await;
    assert!(
        matches!(refused, Err(LockError::DifferentRequest { .. })),
        "{refused:?}"
    );
    assert_eq!(locks.doubts("").await.unwrap().len(), 2);

    assert_eq!(locks.scope(pay(500)).await.unwrap(), 7);
}

#[tokio::test]
async fn the_fallback_value_from_or_else_is_not_saved_when_a_key_is_in_doubt() {
    #[distributed_lock(key = "order", global, idempotent = "1h", skip(outcome), at_most_once, or_else = |_| Ok(0))]
    #[distributed_lock(key = "account", global, idempotent = "1h", skip(outcome))]
    async fn pay(outcome: Result<u32, LockError>) -> Result<u32, LockError> {
        outcome
    }

    let locks = LockManager::in_memory();
    locks
        .scope(pay(Err(LockError::NotInstalled)))
        .await
        .unwrap_err();
    assert_eq!(locks.scope(pay(Ok(1))).await.unwrap(), 0);
    for key in ["order", "account"] {
        assert_eq!(locks.status(key).await.unwrap().result, None, "{key}");
    }
}

#[tokio::test]
async fn a_busy_inner_lock_does_not_emit_an_in_doubt_event() {
    #[distributed_lock(key = "order", idempotent = "1h", at_most_once)]
    #[distributed_lock(key = "account")]
    async fn pay() -> Result<(), LockError> {
        Err(LockError::NotInstalled)
    }

    let (sender, mut outcomes) = tokio::sync::mpsc::unbounded_channel();
    let builder = LockManager::builder()
        .url("memory://")
        .listener(move |event| {
            if let LockEventKind::InDoubt { outcome, .. } = event.kind {
                sender.send(outcome).unwrap();
            }
        });
    let locks = builder.build().await.unwrap();
    let account = locks.lock("account").acquire().await.unwrap();
    assert!(locks.scope(pay()).await.unwrap_err().is_busy());
    account.release().await.unwrap();
    locks.scope(pay()).await.unwrap_err();
    assert_eq!(
        outcomes.recv().await,
        Some("left"),
        "the first event is that of the second call"
    );
}

/// The call loses the request's lock while `recover` is running for the order's key. The function
/// must not start, because with `on_lost = finish`, nothing would stop it afterwards.
#[tokio::test(start_paused = true)]
async fn the_function_does_not_start_if_its_other_lock_is_lost_during_recovery() {
    #[distributed_lock(
        key = "request:<request>", idempotent = "1h", skip(order, store),
        at_most_once, on_lost = finish,
    )]
    #[distributed_lock(
        key = "order:<order>", idempotent = "1h", skip(request, store), wait = "1m",
        recover = lose_the_request(store), settle = "1s",
    )]
    async fn pay(store: &TestStore, request: u32, order: u32) -> Result<u32, LockError> {
        assert_eq!(request, 1, "the retry has started without its lock");
        Err(LockError::NotInstalled)
    }

    fn lose_the_request(store: &TestStore) -> impl Future<Output = Result<Option<u32>, LockError>> {
        store.lose("request:2");
        std::future::ready(Ok(None))
    }

    let (store, locks, _) = start().await;
    // Give the watchdog time to start, so that it is notified when the lock is lost.
    sleep(SECOND).await;

    locks.scope(pay(&store, 1, 1)).await.unwrap_err();

    let error = locks.scope(pay(&store, 2, 1)).await.unwrap_err();
    assert!(error.is_lost(), "{error}");
}
