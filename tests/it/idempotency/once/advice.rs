//! Tests the advice that warnings and errors give. Following that advice literally must never make
//! a call return a wrong `Ok` value. The messages are in `tests/ui/fail`.
#![deny(deprecated)]
#![allow(
    unused_variables,
    reason = "the skipped parameters stand for real ones"
)]

use serde::Serialize;

use super::*;

/// Asserts that a retry returns the first result, and that a different request doesn't.
macro_rules! check {
    ($first:expr, retry: $retry:expr, other: $other:expr) => {{
        let locks = LockManager::in_memory();
        let first = locks.scope($first).await.unwrap();
        assert_eq!(locks.scope($retry).await.unwrap(), first);
        match locks.scope($other).await {
            Ok(other) => assert_ne!(other, first, "other work has got the first result"),
            refused => assert!(is_other_request(&refused), "{refused:?}"),
        }
    }};
}

/// Returns a different number on every call.
#[allow(clippy::unnecessary_wraps, reason = "it stands for a charge")]
fn charge() -> Result<u32, LockError> {
    static CHARGES: AtomicU32 = AtomicU32::new(0);
    Ok(CHARGES.fetch_add(1, Ordering::Relaxed))
}

#[derive(Serialize)]
struct Order {
    id: u64,
    cents: u64,
}

const fn order(cents: u64) -> Order {
    Order { id: 1, cents }
}

#[tokio::test]
async fn a_key_with_a_stable_id_lets_a_retry_replay_the_result() {
    #[once(
        key = "order:<order>:refund:<refund_id>",
        skip(request_id),
        idempotent = "24h"
    )]
    async fn replaced(order: u64, refund_id: u64, request_id: u64) -> Result<u32, LockError> {
        charge()
    }
    #[once(key = "order:<order>:refund:<idempotency_key>", idempotent = "24h")]
    async fn renamed(order: u64, idempotency_key: u64) -> Result<u32, LockError> {
        charge()
    }

    check!(replaced(1, 1, 1), retry: replaced(1, 1, 2), other: replaced(1, 2, 3));
    check!(renamed(1, 1), retry: renamed(1, 1), other: renamed(1, 2));
}

#[tokio::test]
async fn skipping_the_request_id_lets_a_retry_replay_the_result() {
    #[once(key = "order:<id>", skip(request_id), idempotent = "24h")]
    async fn pay(id: u64, cents: u64, request_id: u64) -> Result<u32, LockError> {
        charge()
    }

    check!(pay(1, 100, 1), retry: pay(1, 100, 2), other: pay(1, 900, 3));
}

#[tokio::test]
async fn a_parameter_is_compared_once_it_is_added_to_the_fingerprint() {
    #[distributed_lock(key = "order:<id>", idempotent = "24h", fingerprint = (cents, currency))]
    async fn pay(id: u64, cents: u64, currency: &str) -> Result<u32, LockError> {
        charge()
    }

    check!(pay(1, 100, "EUR"), retry: pay(1, 100, "EUR"), other: pay(1, 100, "USD"));
}

impl Order {
    #[once(key = "order:<self.id>", fingerprint = (self.cents, tip), idempotent = "24h")]
    async fn pay(self, tip: u64) -> Result<u32, LockError> {
        charge()
    }
}

#[tokio::test]
async fn fields_of_self_are_compared_if_they_are_listed_in_the_fingerprint() {
    check!(order(100).pay(5), retry: order(100).pay(5), other: order(900).pay(5));
    check!(order(100).pay(5), retry: order(100).pay(5), other: order(100).pay(9));
}

#[tokio::test]
async fn a_retry_must_match_a_destructured_json_body_but_not_a_skipped_parameter() {
    struct Json<T>(T);
    struct Pool;
    #[once(key = "order:<id>", skip(_pool), idempotent = "24h")]
    async fn pay(_pool: Pool, id: u64, Json(body): Json<Order>) -> Result<u32, LockError> {
        charge()
    }

    let pay = |cents| pay(Pool, 1, Json(order(cents)));
    check!(pay(100), retry: pay(100), other: pay(900));
}

#[tokio::test]
async fn returning_a_failure_as_a_definite_error_allows_a_retry() {
    #[once(key = "order:<id>", definite = LockError::AlreadyInstalled, idempotent = "24h")]
    async fn pay(id: u64, is_declined: bool) -> Result<bool, LockError> {
        (!is_declined)
            .then_some(true)
            .ok_or(LockError::AlreadyInstalled)
    }

    let locks = LockManager::in_memory();
    locks.scope(pay(1, true)).await.unwrap_err();
    assert!(locks.scope(pay(1, false)).await.unwrap());
}

#[tokio::test]
async fn setting_a_name_lets_calls_with_different_type_arguments_share_a_result() {
    #[once(key = "order:<id>", skip(db), idempotent = "24h")]
    async fn pay<D: Sync>(id: u64, db: &D) -> Result<u32, LockError> {
        charge()
    }
    #[once(key = "order:<id>", skip(db), name = db.1, idempotent = "24h")]
    async fn named<D: Sync>(id: u64, db: &(D, &'static str)) -> Result<u32, LockError> {
        charge()
    }

    let locks = LockManager::in_memory();
    let first = locks.scope(pay(1, &0_u8)).await.unwrap();
    let error = locks.scope(pay(1, &0_u16)).await.unwrap_err().to_string();
    assert!(error.contains("only in its type arguments"), "{error}");

    let (_, advice) = error.leak().split_once("`name = \"").unwrap();
    let (name, _) = advice.split_once('"').unwrap();
    assert_eq!(locks.scope(named(1, &(0_u16, name))).await.unwrap(), first);
}

#[tokio::test]
async fn a_key_stays_in_doubt_until_it_is_cleared_after_switching_from_once_to_idempotent() {
    #[once(key = "webhook:<id>", name = "webhook", idempotent = "24h")]
    async fn before(id: u64, kind: u8, cents: u64) -> Result<u32, LockError> {
        if id == 1 {
            return Err(LockError::NotInstalled);
        }
        charge()
    }
    #[distributed_lock(key = "webhook:<id>", name = "webhook", idempotent = "24h", fingerprint = (kind, cents))]
    async fn after(id: u64, kind: u8, cents: u64) -> Result<u32, LockError> {
        charge()
    }

    let locks = LockManager::in_memory();
    locks.scope(before(1, 3, 4)).await.unwrap_err();
    let error = locks.scope(before(1, 3, 4)).await.unwrap_err().to_string();
    assert!(error.contains("`definite`"), "{error}");

    let done = locks.scope(before(2, 3, 4)).await.unwrap();
    assert_eq!(locks.scope(after(2, 3, 4)).await.unwrap(), done);

    let error = locks.scope(after(1, 3, 4)).await.unwrap_err().to_string();
    assert!(error.contains("`forget_doubt`"), "{error}");
    let doubt = locks.doubt("webhook:1").await.unwrap().unwrap();
    assert!(locks.forget_doubt(&doubt).await.unwrap());

    let first = locks.scope(after(1, 3, 4)).await.unwrap();
    assert_eq!(locks.scope(after(1, 3, 4)).await.unwrap(), first);
}

#[tokio::test]
async fn the_suggested_or_else_handler_ignores_only_busy_errors() {
    #[distributed_lock(
        key = "refresh",
        wait = "0s",
        or_else = |error| if error.is_busy() { Ok(()) } else { Err(error.into()) },
    )]
    async fn refresh() -> Result<(), Box<dyn std::error::Error>> {
        panic!("the function has run")
    }

    let store = TestStore::new();
    let builder = LockManager::builder()
        .store(store.clone())
        .wait(60 * SECOND);
    let locks = builder.build().await.unwrap();

    store.refuse(1);
    locks.scope(refresh()).await.unwrap();
    store.fail(1);
    locks.scope(refresh()).await.unwrap_err();
}
