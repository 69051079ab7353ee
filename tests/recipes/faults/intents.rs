//! Tests that an order paid in the browser is charged exactly once, whichever tab pays for it.

use distlock::distributed_lock;

use crate::provider::{TABLES, payment};
use crate::replica::{count, pool, run, with_tables};
use crate::scenario::{Call, Scenario};

sample!("pay-in-the-browser-1");

mod shop {
    pub(super) use crate::provider::check_order;

    pub(super) async fn create_intent(order: i64, cents: i64) -> anyhow::Result<String> {
        let sql =
            "INSERT INTO provider_intents (reference, cents) VALUES ($1, $2) RETURNING id::text";
        let request = sqlx::query_scalar(sql).bind(order.to_string()).bind(cents);
        Ok(request.fetch_one(&super::pool()).await?)
    }
}

const SETUP: &[&str] = &[TABLES, tables!("pay-in-the-browser")];

scenarios! {
    recipe: tabs(call!(pay_in_a_tab(intent_for(42, 1200)))), on redis, broken by [];

    flawed_new_intent: tabs(call!(pay_in_a_tab(new_intent()))), on redis,
        broken by [Nothing, Disconnect, Pause, Crash, LostWrites, TwoStores];
}

const fn tabs(pay: Call) -> Scenario {
    Scenario {
        finishes_on_drop: false,
        ..payment(SETUP, pay)
    }
}

async fn pay_in_a_tab(intent: impl Future<Output = anyhow::Result<String>>) -> anyhow::Result<()> {
    confirm(&intent.await?, "good").await
}

async fn confirm(intent: &str, card: &str) -> anyhow::Result<()> {
    run(&format!("SELECT confirm('{intent}', '{card}')")).await
}

#[distributed_lock(key = "order:42", wait = "1m")]
async fn new_intent() -> anyhow::Result<String> {
    shop::create_intent(42, 1200).await
}

#[tokio::test]
async fn a_second_browser_tab_cannot_pay_for_an_order_that_is_already_paid() {
    with_tables(SETUP, async {
        intent_for(42, 1500).await.unwrap_err();
        let first_tab = intent_for(42, 1200).await.unwrap();
        confirm(&first_tab, "declined").await.unwrap();
        assert_eq!(count("charges").await, 0);

        pay_in_a_tab(intent_for(42, 1200)).await.unwrap();
        confirm(&first_tab, "good").await.unwrap();
        assert_eq!(count("charges").await, 1);
    })
    .await;
}
