//! Tests that the top-up's idempotency key is short enough for every provider, and stays the same
//! on a retry.

use std::time::{Duration, Instant};

use axum::routing::post;
use harness::proxy::Trip;

use super::fake::Fake;
use super::{Shop, report};
use crate::begin;
use crate::deposits::send;
use crate::provider::Customer;
use crate::replica::count;

sample!("handle-the-idempotency-key-header-2");

mod provider {
    use crate::provider::Charge;
    use crate::stripe::client;

    pub(super) async fn charge(
        customer: u64,
        cents: u32,
        key: &str,
    ) -> anyhow::Result<Option<Charge>> {
        let form = client::charge_form(&customer.to_string(), cents.into(), "tok_visa");

        // Stripe rejects a retry with another amount, so a success is always for this amount.
        let id = client::create("charges", form, Some(key)).await?;
        Ok(Some(Charge { id, cents }))
    }
}

#[tokio::test]
#[ignore = "needs `cargo xtask full stripe`"]
async fn retrying_a_top_up_after_a_lost_response_does_not_charge_twice() {
    let tables = tables!("handle-the-idempotency-key-header");
    Shop::run(Fake::with_keys(), tables, async |shop| {
        shop.database
            .run("INSERT INTO accounts VALUES (1, 0)")
            .await;
        shop.network
            .arm("POST /v1/", 0, Trip::LoseReply(Duration::ZERO));
        send(post(top_up)).await.unwrap_err();
        shop.network.tripped(1).await;

        let retried = Instant::now();
        send(post(top_up)).await.unwrap();
        report("A top-up whose reply is lost", retried.elapsed(), 1).await;
        assert_eq!(count("accounts WHERE balance = 100").await, 1);
    })
    .await;
}
