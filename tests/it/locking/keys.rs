//! Tests that a call acquires one lock for each of its keys, and never an unintended lock.

use distlock::{LockError, LockManager, distributed_lock};

use crate::calls::{Failure, acquire_and_release};

#[distributed_lock(key = "order:<id>", ttl = "10m")]
async fn of_text(id: &str) -> Result<(), Failure> {
    Ok(())
}

#[distributed_lock(key = "pair:<a>:<b>", ttl = "10m")]
async fn of_two(a: &str, b: &str) -> Result<(), Failure> {
    Ok(())
}

#[tokio::test]
async fn a_blank_placeholder_is_rejected_and_the_body_does_not_run() {
    let manager = LockManager::in_memory();
    for empty in ["", " ", "\t", "\r\n"] {
        match manager.scope(of_text(empty)).await {
            Err(Failure::Lock(error @ LockError::InvalidKey { .. })) => {
                assert!(
                    error.to_string().contains("`<id>` is empty or blank"),
                    "{error}"
                );
            }
            other => panic!("{empty:?}: {other:?}"),
        }
    }
}

#[tokio::test]
async fn a_call_can_lock_at_most_256_keys() {
    let manager = LockManager::in_memory();
    let keys = |count: usize| (0..count).map(|number| format!("cart:{number}"));
    acquire_and_release(manager.lock_all(keys(256))).await;
    let error = manager.lock_all(keys(257)).acquire().await.unwrap_err();
    assert!(
        error.is_invalid_key() && error.to_string().contains("at most 256 keys"),
        "{error}"
    );
}

#[tokio::test]
async fn values_that_contain_the_separator_do_not_collide() {
    let manager = LockManager::in_memory();
    // The value of the last placeholder isn't encoded, so that `format!("order:{id}")` names the
    // same lock as the template `order:<id>`.
    let _held = manager
        .lock_all(["pair:x:y:z", "pair:x%3Ay:z"])
        .acquire()
        .await
        .unwrap();
    for (a, b) in [("x", "y:z"), ("x:y", "z")] {
        assert!(
            matches!(
                manager.scope(of_two(a, b)).await,
                Err(Failure::Lock(LockError::Busy { .. }))
            ),
            "{a}, {b}"
        );
    }
}

struct Broken;

impl std::fmt::Display for Broken {
    fn fmt(&self, _: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        Err(std::fmt::Error)
    }
}

/// A key that can't be formatted must return `InvalidKey` instead of panicking, just as it does in
/// a key template.
#[tokio::test]
async fn a_key_expression_that_fails_to_render_does_not_panic() {
    #[distributed_lock(key = id)]
    async fn locked(id: Broken) -> Result<(), Failure> {
        let _ = id;
        Ok(())
    }
    let outcome = tokio::spawn(LockManager::in_memory().scope(locked(Broken))).await;
    assert!(outcome.is_ok(), "it panicked: {outcome:?}");
}

#[tokio::test]
async fn the_lease_of_a_multi_key_lock_returns_the_first_key_in_the_order_given() {
    // The lease must report the key that the caller listed first, not the key that sorts first.
    // Users derive their payment provider's idempotency key from the lease's key. In this example,
    // the key that sorts first identifies an account instead of the transfer.
    let guard = LockManager::in_memory()
        .lock_all(["transfer:1", "account:8", "account:9"])
        .acquire()
        .await
        .unwrap();
    assert_eq!(guard.lease().key(), "transfer:1");
}
