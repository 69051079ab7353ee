//! Tests the recipe that saves one payment intent per order, using 3-D Secure and two browser tabs.

use std::time::Instant;

use super::client::{post, text};
use super::fake::Fake;
use super::{Shop, report};
use crate::replica::pool;

sample!("pay-in-the-browser-1");

mod shop {
    pub(super) use crate::provider::check_order;

    use super::{post, text};

    #[allow(clippy::unnecessary_wraps, reason = "the recipe expects a `Result`")]
    pub(super) async fn create_intent(order: i64, cents: i64) -> anyhow::Result<String> {
        let form = format!("amount={cents}&currency=usd&metadata[order]={order}");
        Ok(text(&post("payment_intents", &form).await["id"]))
    }
}

async fn in_shop(test: impl AsyncFnOnce(&Shop)) {
    Shop::run(Fake::with_intents(), tables!("pay-in-the-browser"), test).await;
}

/// Confirms an intent as a browser would, with a card that needs 3-D Secure. Returns whether the
/// intent was paid as a result.
async fn confirm(intent: &str, passes_check: bool) -> bool {
    let card = "type=card&card[number]=4000002500003155&card[exp_month]=12&card[exp_year]=2099&card[cvc]=123";
    let card = text(&post("payment_methods", card).await["id"]);

    let path = format!("payment_intents/{intent}");
    let secret = text(&post(&path, &format!("payment_method={card}")).await["client_secret"]);
    if post(&format!("{path}/confirm"), "").await["status"] != "requires_action" {
        return false;
    }

    let form = format!("client_secret={secret}&success={passes_check}");
    post(&format!("{path}/_authenticate"), &form).await["status"] == "succeeded"
}

/// Simulates a customer who fails 3-D Secure in one tab, pays in a second tab, and then tries again
/// in the first tab.
async fn pay_in_two_tabs(case: &str, open_tab: impl AsyncFn() -> String, expected: usize) {
    let first_tab = open_tab().await;
    assert!(!confirm(&first_tab, false).await);

    let begin = Instant::now();
    assert!(confirm(&open_tab().await, true).await);
    let time_to_paid = begin.elapsed();
    report(
        &format!("{case}: 3-D Secure fails, then passes"),
        time_to_paid,
        1,
    )
    .await;

    confirm(&first_tab, true).await;
    report(
        &format!("{case}: the first tab confirms again"),
        time_to_paid,
        expected,
    )
    .await;
}

#[tokio::test]
#[ignore = "needs `cargo xtask full stripe`"]
async fn an_order_that_is_open_in_two_browser_tabs_is_charged_once() {
    let open_tab = async || intent_for(42, 1200).await.unwrap();
    in_shop(async |_| pay_in_two_tabs("One saved intent", open_tab, 1).await).await;
}

#[tokio::test]
#[ignore = "needs `cargo xtask full stripe`"]
async fn flawed_checkout_charges_twice_if_it_creates_a_new_payment_intent_after_a_decline() {
    let open_tab = async || shop::create_intent(42, 1200).await.unwrap();
    in_shop(async |_| pay_in_two_tabs("Flawed, with a new intent", open_tab, 2).await).await;
}

#[tokio::test]
#[ignore = "needs `cargo xtask full stripe`"]
async fn an_order_cannot_be_paid_until_its_cancelled_payment_intent_is_deleted_from_the_database() {
    let page = include_str!("../../../../docs/recipes/payments.md");
    let mut spans = page.split('`');
    let sql = spans
        .find(|span| span.starts_with("DELETE FROM intents"))
        .unwrap();

    in_shop(async |_| {
        let cancelled = intent_for(42, 1200).await.unwrap();
        let answer = post(&format!("payment_intents/{cancelled}/cancel"), "").await;
        assert_eq!(answer["status"], "canceled");
        assert!(!confirm(&intent_for(42, 1200).await.unwrap(), true).await);

        // The second iteration simulates a late, duplicate notification that the old intent was
        // cancelled. Handling it must not delete the new intent from the database.
        let begin = Instant::now();
        for is_first in [true, false] {
            let delete = sqlx::query(sql).bind(42_i64).bind(&cancelled);
            delete.execute(&pool()).await.unwrap();
            let intent = intent_for(42, 1200).await.unwrap();
            assert_eq!(confirm(&intent, true).await, is_first);
        }
        report("A cancelled intent, then a new one", begin.elapsed(), 1).await;
    })
    .await;
}
