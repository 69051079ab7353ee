//! Tests that a result saved under an explicit `name` is still replayed after the function is moved
//! or renamed.

use distlock::{LockError, LockManager, distributed_lock};
use tracing::Level;

use super::with_record;
use crate::events::{capture_logs, logs_containing};
use crate::fixture::LONG;

#[distributed_lock(key = "k", global, idempotent = "1h", name = name, skip(receipt, name))]
async fn named(name: &'static str, receipt: impl Into<u32>) -> Result<u32, LockError> {
    Ok(receipt.into())
}

#[distributed_lock(key = "k", global, idempotent = "1h", name = "pay")]
async fn moved() -> Result<u32, LockError> {
    Ok(0)
}

struct Shop<'a>(&'a u32);

impl Shop<'_> {
    #[distributed_lock(key = "k", global, idempotent = "1h", skip(self))]
    async fn unnamed(&self) -> Result<u32, LockError> {
        Ok(*self.0)
    }
}

/// Saves a record with the given JSON members. Returns `true` if `call` replays that record, and
/// `false` if `call` is rejected.
async fn replays(members: &str, call: impl Future<Output = Result<u32, LockError>>) -> bool {
    let record = format!(
        r#"{{{},"result":7}}"#,
        members.replace("HERE", module_path!())
    );
    match with_record(&record).await.scope(call).await {
        Ok(7) => true,
        Err(LockError::DifferentRequest { .. }) => false,
        other => panic!("{other:?}"),
    }
}

async fn request(locks: &LockManager, name: &str, value: u32) -> Result<u32, LockError> {
    let request = locks.lock("k").idempotent(LONG).name(name);
    request.run(async { Ok(value) }).await
}

#[tokio::test]
async fn a_refund_request_does_not_return_the_result_of_a_payment() {
    let locks = LockManager::in_memory();
    request(&locks, "pay", 1).await.unwrap();

    let refund = request(&locks, "refund", 2).await;
    assert!(
        matches!(refund, Err(LockError::DifferentRequest { .. })),
        "{refund:?}"
    );
}

#[tokio::test]
async fn a_request_replays_a_result_without_a_name_unless_its_name_is_ours() {
    capture_logs();
    let locks = with_record(r#"{"result":7}"#).await;

    assert_eq!(request(&locks, "added name", 0).await.unwrap(), 7);
    assert_ne!(
        logs_containing(Level::WARN, "saved without a name"),
        [""; 0]
    );

    for name in ["distlock run", "distlock http", "distlock job"] {
        let ours = request(&locks, name, 0).await;
        assert!(
            matches!(ours, Err(LockError::DifferentRequest { .. })),
            "{name}: {ours:?}"
        );
    }
}

#[tokio::test]
async fn a_request_that_saves_a_result_rejects_a_template_that_was_not_filled_in() {
    let locks = LockManager::in_memory();
    let pay = |key: String| locks.lock(key).idempotent(LONG).name("pay");

    let never = async { panic!("the work ran") };
    let unfilled: Result<(), LockError> = pay("order:<id>".into()).run(never).await;
    assert!(unfilled.is_err_and(|error| error.is_invalid_key()));

    for id in [1, 2] {
        let key = distlock::key!("order:<id>").unwrap();
        let paid = pay(key.into()).run(async { Ok::<_, LockError>(id) }).await;
        assert_eq!(paid.unwrap(), id);
    }
}

#[tokio::test]
async fn the_key_macro_can_build_a_key_that_looks_like_a_template() {
    let key = distlock::key!("tag:<<b>>:{{id}}").unwrap();
    assert_eq!(key.as_str(), "tag:<b>:{id}");

    let request = LockManager::in_memory().lock(key).idempotent(LONG);
    request.name("render").check().unwrap();
}

#[tokio::test]
async fn calls_with_the_same_name_option_share_a_result_regardless_of_their_function() {
    let locks = LockManager::in_memory();
    let calls = async {
        assert_eq!(named("pay", 1_u8).await.unwrap(), 1);
        assert_eq!(named("pay", 2_u16).await.unwrap(), 1);
        assert_eq!(moved().await.unwrap(), 1);
        let request = locks.lock("k").idempotent(LONG).name("pay");
        assert_eq!(
            request
                .run(async { Ok::<u32, LockError>(3) })
                .await
                .unwrap(),
            1
        );
        assert!(matches!(
            named("refund", 4_u8).await,
            Err(LockError::DifferentRequest { .. })
        ));
        assert!(matches!(
            named(" ", 5_u8).await,
            Err(LockError::InvalidOption { option: "name", .. })
        ));
    };
    locks.scope(calls).await;
}

#[tokio::test]
async fn old_and_new_code_share_results_while_the_name_option_is_being_rolled_out() {
    assert!(replays(r#""function":"HERE::moved""#, moved()).await);
    assert!(
        replays(
            r#""format":2,"name":"pay","function":"HERE::Shop<'_>::unnamed""#,
            Shop(&0).unnamed()
        )
        .await
    );
    assert!(!replays(r#""function":"HERE::refund""#, moved()).await);
    assert!(
        !replays(
            r#""format":2,"name":"pay","function":"HERE::moved""#,
            Shop(&0).unnamed()
        )
        .await
    );
}

#[tokio::test]
async fn setting_name_to_the_old_function_path_keeps_saved_results_replayable() {
    assert!(replays(r#""function":"orders::pay""#, named("orders::pay", 0_u8)).await);
    assert!(
        replays(
            r#""format":2,"name":"HERE::Shop::unnamed","function":"new::pay""#,
            Shop(&0).unnamed()
        )
        .await
    );
    assert!(!replays(r#""function":"orders::pay""#, named("pay", 0_u8)).await);
}

#[tokio::test]
async fn function_paths_match_across_compiler_versions() {
    assert!(replays(r#""function":"HERE::Shop::unnamed""#, Shop(&0).unnamed()).await);
    assert!(
        replays(
            r#""function":"HERE::Shop<'_>::unnamed""#,
            Shop(&0).unnamed()
        )
        .await
    );
}
