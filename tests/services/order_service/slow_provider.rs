//! Tests the service when the provider is slow or its response never arrives.

use futures_util::future::join_all;

use crate::harness::{Gateway, Kind, Own, World, eventually};

#[tokio::test]
async fn a_payment_completes_after_the_customer_disconnects() {
    let world = World::new(Kind::Local, "--delay 6s --failure-rate 0").await;
    let customer = world.serve("--settle-after 24h").await;
    let order = customer.order(1_200).await;
    tokio::select! {
        reply = customer.pay(&order) => panic!("answered before the customer hung up: {reply:?}"),
        () = world.is_asked_for(&order) => {}
    }
    let path = format!("/orders/{order}");
    eventually("it is paid", async || {
        (customer.get(&path).await.body["status"] == "paid").then_some(())
    })
    .await;
    let counted = r#"payments_total{result="paid"} 1"#;
    eventually("it is counted", async || {
        customer
            .text("/metrics")
            .await
            .contains(counted)
            .then_some(())
    })
    .await;
}

/// No other request may charge the order while the outcome of the first charge is unknown.
#[tokio::test]
async fn an_in_doubt_order_is_not_charged_again() {
    let world = World::new(Kind::Local, "--delay 1h --failure-rate 0").await;
    let customer = world
        .serve("--provider-timeout 5s --wait 1s --settle-after 5m")
        .await;
    let order = customer.order(1_200).await;
    customer.pay_until(&order, "no_answer").await;

    let other = customer.pay_until(&order, "in_doubt").await;
    assert_eq!(other.status, 503, "{other:?}");
    let again = other.retry_after.expect("it is told when");
    assert!(
        (200..=300).contains(&again),
        "not the time until it can be settled: {other:?}"
    );
    assert_eq!(
        world.open_requests(&order).await,
        1,
        "the provider was asked for a charge again"
    );
    let report = customer
        .post("/reconcile", &serde_json::Value::Null)
        .await
        .body;
    assert!(
        report["settled"] == 0 && report["unsettled"] == 1,
        "{report}"
    );
}

/// An error from a gateway in front of the provider doesn't tell the service whether the provider
/// made the charge.
#[tokio::test]
async fn a_gateway_error_is_not_treated_as_proof_that_the_charge_failed() {
    let world = World::new(Kind::Local, "--delay 10ms --failure-rate 0").await;
    let all = [
        Own {
            status: 504,
            body: "<h1>gateway time-out</h1>",
        },
        Own {
            status: 502,
            body: r#"{"error": "bad gateway"}"#,
        },
        Own {
            status: 429,
            body: "",
        },
        Own {
            status: 500,
            body: r#"{"charged": true}"#,
        },
        Own {
            status: 307,
            body: r#"{"charged": false}"#,
        },
        Own {
            status: 200,
            body: r#"{"charged": false}"#,
        },
    ];
    join_all(all.map(|own| charges_once_behind(&world, own))).await;
}

async fn charges_once_behind(world: &World, own: Own) {
    let gateway = Gateway::before(&world.provider.url, own).await;
    let customer = world.serve_with(&gateway.url, "--settle-after 3s").await;
    let order = customer.order(1_200).await;
    let first = customer.pay_until(&order, "no_answer").await;
    assert_eq!(first.status, 504, "{own:?}: {first:?}");
    let last = customer.pay_at_last(&order).await;
    assert_eq!(
        (last.status, world.charges(&order).await),
        (200, 1),
        "{own:?}: {last:?}"
    );
    assert_eq!(
        gateway.posts(),
        1,
        "{own:?}: the provider was asked for a charge again"
    );
}
