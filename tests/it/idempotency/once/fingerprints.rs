//! Tests which parameters the default fingerprint compares, and which changes to a function's
//! signature it tolerates.

use std::collections::BTreeMap;
use std::fmt;

use distlock::store::Lock;
use serde::Serialize;
use serde_json::Value;
use tracing::Level;

use super::*;
use crate::events::{capture_logs, logs_containing};

/// Defines and calls one version of the `pay` function. The function returns the line number of the
/// macro invocation, which shows which version produced a result. Extra attribute arguments go
/// before the `;`.
macro_rules! pay {
    ($locks:expr, $($more:ident $arguments:tt)?; $($name:ident: $type:ty = $value:expr),*) => {{
        #[once(key = "order:<id>", name = "pay" $(, $more $arguments)?, idempotent = "24h")]
        #[allow(unused_variables)]
        async fn pay(id: u64, $($name: $type),*) -> Result<u32, LockError> {
            Ok(line!())
        }
        $locks.scope(pay(1, $($value),*)).await
    }};
}

async fn record(locks: &LockManager, key: &str) -> Value {
    let text = locks.store().result(Lock::new(key, "", DAY)).await;
    serde_json::from_str(&text.unwrap().unwrap()).unwrap()
}

#[track_caller]
fn assert_differs_in(refused: Result<u32, LockError>, parameter: &str) {
    assert!(is_other_request(&refused), "{refused:?}");
    let text = refused.unwrap_err().to_string();
    assert!(
        text.contains(&format!("a different `{parameter}`,")),
        "{text}"
    );
}

#[derive(Serialize)]
struct Order {
    id: u64,
    cents: u64,
}

impl fmt::Display for Order {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.id.fmt(f)
    }
}

#[tokio::test]
async fn a_parameter_that_is_only_partly_in_the_key_is_still_compared() {
    #[once(key = "order:<order>", idempotent = "24h")]
    async fn by_template(order: Order) -> Result<u32, LockError> {
        Ok(1)
    }
    #[once(key = order, idempotent = "24h")]
    async fn by_expression(order: Order) -> Result<u32, LockError> {
        Ok(1)
    }

    let locks = LockManager::in_memory();
    let order = |cents| Order { id: 1, cents };
    for _ in 0..2 {
        locks.scope(by_template(order(100))).await.unwrap();
        locks.scope(by_expression(order(100))).await.unwrap();
    }
    assert_differs_in(locks.scope(by_template(order(900))).await, "order");
    assert_differs_in(locks.scope(by_expression(order(900))).await, "order");
    // The record must have no `fingerprint` field, because earlier versions don't expect one when
    // every parameter appears in the key.
    assert_eq!(record(&locks, "order:1").await.get("fingerprint"), None);
}

#[tokio::test]
async fn a_parameter_used_in_the_key_is_still_compared_after_it_is_renamed() {
    #[once(key = "order:<order>", name = "pay", idempotent = "24h")]
    async fn before(order: Order) -> Result<u32, LockError> {
        Ok(1)
    }
    #[once(key = "order:<renamed>", name = "pay", idempotent = "24h")]
    async fn after(renamed: Order) -> Result<u32, LockError> {
        Ok(2)
    }

    let locks = LockManager::in_memory();
    let order = |cents| Order { id: 1, cents };
    locks.scope(before(order(100))).await.unwrap();
    assert_eq!(locks.scope(after(order(100))).await.unwrap(), 1);
    assert_differs_in(locks.scope(after(order(900))).await, "renamed");
}

#[tokio::test]
async fn passing_none_for_every_parameter_matches_a_call_without_parameters() {
    let locks = LockManager::in_memory();
    let first = pay!(locks, ; coupon: Option<u8> = None).unwrap();
    assert_eq!(pay!(locks, ;).unwrap(), first);
    assert_eq!(
        pay!(locks, skip(coupon); coupon: Option<u8> = None).unwrap(),
        first
    );
    assert_differs_in(pay!(locks, ; coupon: Option<u8> = Some(1)), "coupon");
}

#[tokio::test]
async fn parameters_that_differ_only_by_macro_hygiene_are_both_compared() {
    macro_rules! with_cents {
        ($locks:expr, $other:ident = $values:expr) => {
            pay!($locks, ; cents: u64 = $values.0, $other: u64 = $values.1)
        };
    }

    let locks = LockManager::in_memory();
    let pay = async |values: (u64, u64)| with_cents!(locks, cents = values);
    assert_eq!(pay((1, 2)).await.unwrap(), pay((1, 2)).await.unwrap());
    assert!(is_other_request(&pay((2, 9)).await) && is_other_request(&pay((9, 2)).await));
}

#[tokio::test]
async fn routine_signature_changes_do_not_break_retries() {
    let locks = LockManager::in_memory();
    let first = pay!(locks, ; cents: u64 = 100, tip: u64 = 5, source: u8 = 1).unwrap();
    let retries = [
        pay!(locks, ; source: u8 = 1, tip: u64 = 5, cents: u32 = 100),
        pay!(locks, ; coupon: Option<u8> = None, cents: u64 = 100, tip: u64 = 5, source: u8 = 1),
        pay!(locks, skip(source); cents: u64 = 100, tip: u64 = 5, source: u8 = 2),
        pay!(locks, ; amount: u64 = 100, tip: Option<u64> = Some(5), source: u8 = 1),
    ];
    assert_eq!(retries.map(Result::unwrap), [first; 4]);

    assert_differs_in(
        pay!(locks, ; tip: u64 = 100, cents: u64 = 5, source: u8 = 1),
        "cents",
    );
    assert_differs_in(
        pay!(locks, ; amount: u64 = 900, tip: u64 = 5, source: u8 = 1),
        "amount",
    );
    assert_differs_in(pay!(locks, ; cents: u64 = 100, source: u8 = 1), "tip");
    assert_differs_in(
        pay!(locks, skip(source); cents: u64 = 900, tip: u64 = 5, source: u8 = 1),
        "cents",
    );
    let in_its_place =
        pay!(locks, skip(tip); cents: u64 = 100, tip: u64 = 0, fee: u64 = 5, source: u8 = 1);
    assert_differs_in(in_its_place, "fee");
    let with_coupon =
        pay!(locks, ; cents: u64 = 100, tip: u64 = 5, source: u8 = 1, coupon: Option<u8> = Some(1));
    assert_differs_in(with_coupon, "coupon");
}

/// During a rolling deployment, the retry may reach a process that still runs the old code.
#[tokio::test]
async fn old_code_accepts_a_retry_of_a_call_made_by_new_code() {
    let locks = LockManager::in_memory();
    let first =
        pay!(locks, skip(source); coupon: Option<u8> = None, source: u8 = 1, cents: u64 = 100);
    assert_eq!(
        pay!(locks, ; cents: u64 = 100, source: u8 = 2).unwrap(),
        first.unwrap()
    );
    assert_differs_in(pay!(locks, ; cents: u64 = 900, source: u8 = 2), "cents");
}

#[tokio::test]
async fn a_manually_resolved_result_is_replayed_after_a_signature_change() {
    #[once(key = "order:<id>", name = "pay", idempotent = "24h")]
    async fn times_out(id: u64, cents: u64, source: u8) -> Result<u32, LockError> {
        Err(LockError::NotInstalled)
    }

    let locks = LockManager::in_memory();
    locks.scope(times_out(1, 100, 1)).await.unwrap_err();
    let retry = async |cents| pay!(locks, skip(source); source: u8 = 2, coupon: Option<u8> = None, cents: u64 = cents);
    assert!(matches!(retry(100).await, Err(LockError::InDoubt { .. })));
    assert_differs_in(retry(900).await, "cents");
    assert!(locks.resolve("order:1", &7).await.unwrap());
    assert_eq!(retry(100).await.unwrap(), 7);
    assert_differs_in(retry(900).await, "cents");
}

/// At commit `2e3d392`, distlock stored a single hash for the tuple of all parameters. The test
/// creates such a record by passing an explicit `fingerprint`.
#[tokio::test]
async fn a_record_without_parameter_names_is_compared_by_position() {
    let locks = LockManager::in_memory();
    let earlier = locks.lock("order:1").idempotent(DAY).name("pay");
    let earlier = earlier.fingerprint(&(100, None::<u8>, 5));
    earlier.run(async { Ok::<_, LockError>(7) }).await.unwrap();
    let same = pay!(locks, ; cents: u64 = 100, note: Option<u8> = None, tip: u64 = 5);
    let longer = pay!(locks, ; cents: u64 = 100, note: Option<u8> = None, tip: u64 = 5, coupon: Option<u8> = None);
    assert_eq!((same.unwrap(), longer.unwrap()), (7, 7));
    let other = pay!(locks, ; cents: u64 = 5, note: Option<u8> = None, tip: u64 = 100);
    assert!(is_other_request(&other));
    let shifted = pay!(locks, ; cents: u64 = 100, note: Option<u8> = None, tip: Option<u64> = None, discount: u64 = 5);
    assert!(is_other_request(&shifted));
}

/// The hashes in this record were computed by following `FORMATS.md`, and must never change.
#[tokio::test]
async fn a_stored_record_is_compared_by_parameter_name() {
    let record = r#"{"fingerprint":"6382ea50a3e4fc44608606ae7e607b2d05e2903910838d6ae4b907482db9bc67","format":2,"name":"pay","parameters":{"cents":"1005fb0ca9e6d40e","source":null,"card+cvc":"d26f5d0c2fa4f56e"},"result":7,"token":"t"}"#;
    let locks = LockManager::in_memory();
    let store = locks.store();
    let saving = store.replace_result(Lock::new("order:1", "", DAY), None, record, DAY);
    assert_eq!(saving.await.unwrap(), None);
    let pay = async |cents| pay!(locks, ; source: u8 = 1, cvc: u16 = 123, card: u64 = 4242, cents: u64 = cents);
    assert_eq!(pay(100).await.unwrap(), 7);
    assert_differs_in(pay(900).await, "cents");
}

#[tokio::test]
async fn secret_parameters_are_hashed_together() {
    let locks = LockManager::in_memory();
    let first = pay!(locks, ; card_number: u64 = 4242, cvc: u16 = 123, cents: u64 = 100).unwrap();
    let record = record(&locks, "order:1").await;
    let names: Vec<_> = record["parameters"].as_object().unwrap().keys().collect();
    assert_eq!(names, ["card_number+cvc", "cents"]);
    let skipping =
        pay!(locks, skip(cvc); cvc: u16 = 123, card_number: u64 = 4242, cents: u64 = 100);
    assert_eq!(skipping.unwrap(), first);
    let other = pay!(locks, ; card_number: u64 = 5555, cvc: u16 = 123, cents: u64 = 100);
    assert_differs_in(other, "card_number` or `cvc");
}

#[tokio::test]
async fn any_serializable_parameter_can_be_compared() {
    type Seats = BTreeMap<(u8, u8), f64>;
    let locks = LockManager::in_memory();
    let seats = |row| Seats::from([((row, 1), f64::NAN)]);
    let first = pay!(locks, ; seats: Seats = seats(1)).unwrap();
    assert_eq!(pay!(locks, ; seats: Seats = seats(1)).unwrap(), first);
    assert_differs_in(pay!(locks, ; seats: Seats = seats(2)), "seats");
    let explicit = locks
        .lock("other")
        .idempotent(DAY)
        .name("work")
        .fingerprint(&seats(1));
    explicit.check().unwrap();
}

#[tokio::test]
async fn trailing_zeros_in_a_decimal_are_ignored() {
    #[derive(Serialize)]
    struct Decimal(&'static str);

    let locks = LockManager::in_memory();
    let pay = async |amount, version| pay!(locks, ; amount: Vec<Decimal> = vec![Decimal(amount)], version: &'static str = version);
    let first = pay("120.00", "1.10").await.unwrap();
    assert_eq!(pay("120", "1.10").await.unwrap(), first);
    assert_differs_in(pay("12.00", "1.10").await, "amount");
    assert_differs_in(pay("120.00", "1.1").await, "version");
}

#[tokio::test]
async fn borrowed_and_owned_strings_have_the_same_fingerprint() {
    #[once(key = "mail:<id>", on_drop = cancel, idempotent = "24h")]
    async fn send(id: u64, to: impl Into<String> + Serialize) -> Result<String, LockError> {
        Ok(to.into())
    }

    let locks = LockManager::in_memory();
    locks.scope(send(1, "a")).await.unwrap();
    locks.scope(send(1, "a".to_owned())).await.unwrap();
    assert!(is_other_request(
        &locks.scope(send(1, "b".to_owned())).await
    ));
}

#[tokio::test(start_paused = true)]
async fn warnings_about_rejected_requests_are_rate_limited() {
    #[once(key = "refused-often:<id>", idempotent = "24h")]
    async fn pay(id: u64, often: u64) -> Result<u32, LockError> {
        Ok(1)
    }

    capture_logs();
    let (_, locks, _) = start().await;
    for cents in 0..100 {
        assert_eq!(locks.scope(pay(1, cents)).await.is_ok(), cents == 0);
    }
    assert_eq!(
        logs_containing(Level::WARN, "a different `often`").len(),
        10
    );
}

/// Checks that the advice in the payments guide works.
#[tokio::test(start_paused = true)]
async fn a_retry_with_a_new_card_token_succeeds_if_the_token_parameter_is_skipped() {
    #[once(key = "order:<id>", skip(token), recover = std::future::ready(Ok::<_, LockError>(None)), settle = "20s", idempotent = "24h")]
    async fn pay(id: u64, cents: u64, token: &str) -> Result<String, LockError> {
        if token == "first" {
            return Err(LockError::NotInstalled);
        }
        Ok(token.to_owned())
    }

    let (_, locks, _) = start().await;
    locks.scope(pay(1, 100, "first")).await.unwrap_err();
    for token in ["second", "third"] {
        assert_eq!(locks.scope(pay(1, 100, token)).await.unwrap(), "second");
    }
}

/// Checks that the advice in the payments guide works.
#[tokio::test(start_paused = true)]
async fn a_new_parameter_can_be_rolled_out_by_skipping_it_first() {
    #[once(key = "order:<id>", name = "pay", idempotent = "24h")]
    async fn first(id: u64, cents: u64) -> Result<u32, LockError> {
        Ok(1)
    }
    #[once(key = "order:<id>", name = "pay", skip(gift), idempotent = "24h")]
    async fn second(id: u64, cents: u64, gift: bool) -> Result<u32, LockError> {
        Ok(1 + u32::from(gift))
    }
    #[once(key = "order:<id>", name = "pay", idempotent = "24h")]
    async fn third(id: u64, cents: u64, gift: bool) -> Result<u32, LockError> {
        Ok(3)
    }

    let (_, locks, _) = start().await;
    locks.scope(first(1, 100)).await.unwrap();
    assert!(is_other_request(&locks.scope(third(1, 100, false)).await));
    assert_eq!(locks.scope(second(1, 100, true)).await.unwrap(), 1);

    // During a rolling deployment, both the older and the newer version must be able to replay the
    // result.
    locks.scope(second(2, 100, true)).await.unwrap();
    assert_eq!(locks.scope(first(2, 100)).await.unwrap(), 2);
    assert_eq!(locks.scope(third(2, 100, true)).await.unwrap(), 2);
}
