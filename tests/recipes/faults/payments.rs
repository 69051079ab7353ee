//! An order is charged exactly once.

use std::time::UNIX_EPOCH;

use distlock::{Lease, once};

use crate::provider::{self as shop, Charge, PayError, TABLES};
use crate::replica::{locks, pool, run};
use crate::scenario::{Call, Scenario};

sample!("charge-a-card-once-1");
sample!("charge-a-card-once-2");
sample!("charge-a-card-once-4");
sample!("refunds-and-second-payments-1");

/// Charges appear after `settle` has passed, instead of after the default of 50 s.
const SLOW_SEARCH: &[&str] = &[TABLES, "UPDATE provider SET search_lag = 3600"];
const DECLINE: &[&str] = &[
    TABLES,
    "UPDATE provider SET search_lag = 0, cards_to_decline = 1",
];

const PAY: Scenario = payment(call!(pay(42, 1200)));
const BARE: Scenario = payment(call!(pay_with_only_the_attribute(42)));

scenarios! {
    recipe: Scenario { retry: Some(call!(days_later(pay(42, 1200)))), ..PAY }, on redis and postgres, broken by [];
    slow_search: Scenario { setup: SLOW_SEARCH, ..PAY }, on redis and postgres, broken by [];
    second_card: Scenario { setup: DECLINE, ..PAY }, on redis and postgres, broken by [];
    refunds: Scenario {
        retry: Some(call!(days_later(refund(42, 1, 500)))),
        ..payment(call!(refund(42, 1, 500)))
    }, on redis and postgres, broken by [];

    // The page names the faults that these two alternatives don't survive.
    provider_without_keys: payment(call!(pay_without_key(42))), on redis and postgres,
        broken by [Pause, LostWrites, TwoStores];
    provider_without_lookup: Scenario {
        setup: &[TABLES, tables!("charge-a-card-once")],
        retry: Some(call!(assert_at_most_one_charge())),
        ..payment(call!(pay_or_leave_to_an_operator(42)))
    }, on redis and postgres, broken by [Crash];

    flawed_bare_charge: BARE, on redis, broken by [Pause, LostWrites, TwoStores];
    flawed_bare_charge_with_slow_search: Scenario { setup: SLOW_SEARCH, ..BARE }, on redis,
        broken by [Pause, Crash, LostWrites, TwoStores];
    flawed_time_filter: payment(call!(pay_with_time_filter(42))), on redis,
        broken by [Pause, Crash, LostWrites, TwoStores];
    flawed_key_without_lookup: Scenario {
        retry: Some(call!(days_later(pay_with_fixed_key(42)))),
        ..payment(call!(pay_with_fixed_key(42)))
    }, on redis, broken by [Nothing, Disconnect, Pause, Crash, LostWrites, TwoStores];
    flawed_key_without_declines: Scenario { setup: DECLINE, ..payment(call!(pay_with_fixed_key(42))) }, on redis,
        broken by [Nothing, Disconnect, Pause, Crash, LostWrites, TwoStores];
}

const fn payment(pay: Call) -> Scenario {
    Scenario {
        setup: &[TABLES],
        holder: pay,
        rival: pay,
        retry: Some(pay),
        state: "SELECT count(*), 'charged' FROM charges WHERE is_paid",
        expected: "1 charged",
        finishes_on_drop: true,
        rival_stops_after: None,
    }
}

/// Retries when both the saved result and the provider's idempotency key are gone.
async fn days_later(pay: impl Future<Output = Result<String, PayError>>) -> anyhow::Result<String> {
    run("UPDATE clock SET now = now + 2 * 86400").await?;
    locks().forget("order:42").await?;
    locks().forget("refund:42:1").await?;
    Ok(pay.await?)
}

#[once(key = "order:<order>", recover = find_charge(order), settle = "2m")]
async fn pay_without_key(order: u64) -> Result<String, PayError> {
    if let Some(receipt) = find_charge(order).await? {
        return Ok(receipt);
    }
    shop::charge_without_key(order).await
}

/// A refusal is a valid response here, so only the number of charges is checked.
async fn pay_or_leave_to_an_operator(order: u64) -> anyhow::Result<()> {
    _ = pay_with_claim(order).await;
    Ok(())
}

/// Panics after a second charge, because even a crash may only leave the order unpaid.
async fn assert_at_most_one_charge() -> anyhow::Result<()> {
    let count = sqlx::query_scalar("SELECT count(*) FROM charges");
    let charges: i64 = count.fetch_one(&pool()).await?;
    assert!(charges <= 1);
    Ok(())
}

#[once(key = "order:<order>")]
async fn pay_with_claim(order: u64) -> anyhow::Result<String> {
    claim(&pool(), order.cast_signed()).await?;
    Ok(shop::charge_without_key(order).await?)
}

#[once(key = "order:<order>", recover = find_charge(order), settle = "20s")]
async fn pay_with_only_the_attribute(order: u64) -> Result<String, PayError> {
    shop::charge_without_key(order).await
}

#[once(key = "order:<order>", recover = find_charge(order), settle = "2m", definite = PayError::Declined)]
async fn pay_with_fixed_key(order: u64) -> Result<String, PayError> {
    shop::charge(order, 1200, &order.to_string()).await
}

#[once(key = "order:<order>", recover = find_recent_charge(order, &lease), settle = "2m", lease = lease)]
async fn pay_with_time_filter(order: u64) -> Result<String, PayError> {
    lease.ensure_held()?;
    shop::charge_without_key(order).await
}

async fn find_recent_charge(order: u64, lease: &Lease) -> Result<Option<String>, PayError> {
    let since = lease
        .doubt()
        .unwrap()
        .since
        .duration_since(UNIX_EPOCH)
        .unwrap();
    Ok(shop::search(&order.to_string(), since.as_secs_f64())
        .await?
        .pop()
        .flatten())
}
