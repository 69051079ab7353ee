//! Tests the utilities that applications use in their own tests: fault injection, and assertions
//! that code runs under a lock.

use std::future::pending;
use std::time::Duration;

use distlock::test_util::{TestStore, exclusively_held_keys, held_keys};
use distlock::{LockError, LockManager, LostReason, Mode, OnLost, assert_locked, distributed_lock};

use crate::calls::acquire_and_release;

async fn manager() -> (LockManager, TestStore) {
    let store = TestStore::new();
    (
        LockManager::builder()
            .store(store.clone())
            .build()
            .await
            .unwrap(),
        store,
    )
}

#[distributed_lock(key = "order:<id>")]
async fn pay(id: u32, paid: &mut bool) -> Result<(), LockError> {
    *paid = true;
    Ok(())
}

#[tokio::test]
async fn a_simulated_lock_conflict_returns_an_ordinary_busy_error() {
    let (locks, store) = manager().await;
    let mut paid = false;
    store.refuse(1);
    let error = locks.scope(pay(1, &mut paid)).await.unwrap_err();
    assert!(
        matches!(&error, LockError::Busy { holder, .. } if holder == "somebody-else"),
        "{error}"
    );
    assert!(!paid);
    locks.scope(pay(1, &mut paid)).await.unwrap();
    assert!(paid);
}

#[tokio::test]
async fn an_injected_failure_can_be_retried() {
    let (locks, store) = manager().await;
    store.fail(2);
    assert!(locks.lock("k").acquire().await.unwrap_err().is_transient());
    acquire_and_release(locks.lock("k").retry(1)).await;
}

#[tokio::test]
async fn a_simulated_lock_loss_cancels_the_function_immediately() {
    let (locks, store) = manager().await;
    for mode in [Mode::Exclusive, Mode::Read] {
        let loses = store.clone();
        let body = async {
            assert!(loses.lose("k"));
            pending::<Result<(), LockError>>().await
        };
        let error = locks.lock("k").mode(mode).run(body).await.unwrap_err();
        assert!(
            matches!(
                error,
                LockError::Lost {
                    reason: LostReason::Gone,
                    ..
                }
            ),
            "{error}"
        );
        acquire_and_release(locks.lock("k")).await;
    }
    assert!(!store.lose("k"), "nobody holds it");
}

#[tokio::test]
async fn a_simulated_lock_loss_affects_every_holder_of_a_shared_lock() {
    let (locks, store) = manager().await;
    let share = || locks.lock("k").permits(3).acquire();
    let (one, other, third) = (
        share().await.unwrap(),
        share().await.unwrap(),
        share().await.unwrap(),
    );
    third.release().await.unwrap();
    assert!(store.lose("k"));
    for guard in [&one, &other] {
        assert!(guard.lease().ensure_held().unwrap_err().is_lost());
    }
    acquire_and_release(locks.lock("k")).await;
    assert!(!store.lose("k"), "nobody holds it");
}

#[tokio::test]
async fn a_simulated_lock_loss_affects_a_waiter_that_has_just_acquired_the_lock() {
    let (locks, store) = manager().await;
    let first = locks
        .lock("k")
        .wait(Duration::from_secs(60))
        .acquire()
        .await
        .unwrap();
    let second = tokio::spawn(locks.lock("k").wait(Duration::from_secs(60)).acquire());
    // Let the second caller queue behind the first.
    tokio::task::yield_now().await;
    first.release().await.unwrap();
    let second = second.await.unwrap().unwrap();
    assert!(store.lose("k"));
    assert!(second.lease().ensure_held().unwrap_err().is_lost());
    acquire_and_release(locks.lock("k")).await;
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_delay_longer_than_the_command_timeout_is_a_store_error() {
    let store = TestStore::new();
    let timeout = Duration::from_millis(50);
    let locks = LockManager::builder()
        .store(store.clone())
        .command_timeout(timeout)
        .build()
        .await
        .unwrap();
    let guard = locks.lock("k").acquire().await.unwrap();
    store.delay(Duration::from_secs(600));
    assert!(matches!(
        locks.lock("another").acquire().await,
        Err(LockError::Store { .. })
    ));
    assert!(matches!(
        guard.release().await,
        Err(LockError::Store { .. })
    ));
    store.delay(Duration::ZERO);
    acquire_and_release(locks.lock("k").wait(Duration::from_secs(60))).await;
}

#[tokio::test]
async fn the_lock_is_not_leaked_if_the_reply_to_an_acquire_request_is_dropped() {
    let (locks, store) = manager().await;
    store.drop_replies(1);
    let error = locks
        .lock("k")
        .ttl(Duration::from_secs(600))
        .acquire()
        .await
        .unwrap_err();
    assert!(error.is_transient(), "{error}");
    // The failed request did acquire the lock in the store, so distlock releases it in the
    // background.
    acquire_and_release(locks.lock("k").wait(Duration::from_secs(60))).await;
}

#[tokio::test]
async fn an_injected_delay_slows_down_each_request() {
    let (locks, store) = manager().await;
    store.delay(Duration::from_millis(50));
    let begin = std::time::Instant::now();
    acquire_and_release(locks.lock("k")).await;
    assert!(begin.elapsed() >= Duration::from_millis(100));
}

#[tokio::test]
async fn held_keys_returns_the_keys_locked_by_the_enclosing_calls() {
    let (locks, _) = manager().await;
    assert_eq!(held_keys(), [""; 0]);
    let inner = async {
        assert_locked!();
        assert_locked!("order:{}", 1);
        assert_eq!(held_keys(), ["order:1", "a", "b"]);
        let elsewhere = tokio::spawn(async { held_keys() });
        assert_eq!(
            elsewhere.await.unwrap(),
            [""; 0],
            "what is spawned runs under none"
        );
        Ok::<_, LockError>(())
    };
    let outer = async { locks.lock_all(["a", "b"]).run(inner).await };
    locks.lock("order:1").run(outer).await.unwrap();
    let guard = locks.lock("k").acquire().await.unwrap();
    assert_eq!(
        held_keys(),
        [""; 0],
        "a guard is held by nobody in particular"
    );
    drop(guard);
}

/// Also checks that `exclusively_held_keys` omits read locks.
#[tokio::test]
async fn held_keys_does_not_include_locks_that_were_lost() {
    let (locks, store) = manager().await;
    let nested = async {
        locks
            .lock("a")
            .run(async { Ok::<_, LockError>(held_keys()) })
            .await
    };
    let body = async {
        assert_locked!(exclusive: "{}", "a");
        assert_eq!(
            nested.await?,
            ["r", "a", "b"],
            "the nested call has no lock of its own"
        );
        assert_eq!(exclusively_held_keys(), ["a", "b"]);
        store.lose("a");
        assert_eq!(
            held_keys(),
            ["r"],
            "without one of them, the lease of both is over"
        );
        Ok::<_, LockError>(())
    };
    let group = async {
        locks
            .lock_all(["a", "b"])
            .on_lost(OnLost::Finish)
            .run(body)
            .await
    };
    locks.lock("r").mode(Mode::Read).run(group).await.unwrap();
}

#[test]
#[should_panic(expected = "expected to hold the lock on `order:1`")]
fn assert_locked_panics_outside_a_lock() {
    assert_locked!("order:{}", 1);
}
