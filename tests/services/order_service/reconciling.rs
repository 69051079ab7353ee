//! Tests that the nightly reconciliation runs on only one instance, and finds mismatches between
//! orders and charges.

use serde_json::{Value, json};

use crate::harness::{Customer, Kind, SOON, SlowList, World, eventually};

#[tokio::test]
async fn reconciliation_is_skipped_while_another_instance_runs_it() {
    let world = World::new(Kind::Servers, "").await;
    let customer = world.serve("").await;
    let another = world.locks().await;
    let guard = another
        .lock("reconcile")
        .wait(SOON)
        .acquire()
        .await
        .unwrap();
    let skipped = eventually("Redis answers in time", async || {
        let reply = customer.post("/reconcile", &Value::Null).await;
        (reply.body["kind"] != "lock").then_some(reply)
    })
    .await;
    assert_eq!(
        (skipped.status, &skipped.body["ran"]),
        (200, &json!(false)),
        "{skipped:?}"
    );
    drop(guard);
    let ran = async || {
        (customer.post("/reconcile", &Value::Null).await.body["ran"] == true).then_some(())
    };
    eventually("it runs", ran).await;
}

#[tokio::test]
async fn reconciliation_runs_again_after_losing_its_lock() {
    let world = World::new(Kind::Servers, "").await;
    let slow = SlowList::before(&world.provider.url).await;
    // Use a short `ttl`, because the holder only notices that its lock is gone at the next renewal,
    // after a third of the `ttl`.
    let customer = world
        .serve_with(&slow.url, "--ttl 3s --reconcile-every 1s")
        .await;
    slow.is_there().await;
    assert!(
        world.redis().del("lock:{reconcile}").await,
        "there was no lock to delete"
    );
    slow.is_there().await;
    assert!(
        customer
            .text("/metrics")
            .await
            .contains("distlock_losses_total")
    );
}

#[tokio::test]
async fn an_order_paid_during_reconciliation_is_not_reported_as_missing_a_charge() {
    let world = World::new(Kind::Local, "--delay 10ms --failure-rate 0").await;
    let slow = SlowList::before(&world.provider.url).await;
    let customer = world.serve_with(&slow.url, "").await;
    let pay_after_the_list = async {
        slow.is_there().await;
        let order = customer.order(1_200).await;
        assert_eq!(customer.pay(&order).await.status, 200);
        slow.let_go();
    };
    let (report, ()) = tokio::join!(by_hand(&customer), pay_after_the_list);
    assert_eq!(report["not_charged"], json!([]), "{report}");
}

/// Triggers a reconciliation and returns its report. Retries if one is already running, as happens
/// at midnight.
async fn by_hand(customer: &Customer) -> Value {
    eventually("it runs by hand", async || {
        let report = customer.post("/reconcile", &Value::Null).await.body;
        (report["ran"] == true).then_some(report)
    })
    .await
}

#[tokio::test]
async fn a_paid_order_without_a_charge_is_reported() {
    let world = World::new(Kind::Local, "").await;
    let elsewhere = world
        .another_provider("--delay 10ms --failure-rate 0")
        .await;
    let order = {
        let customer = world.serve_with(&elsewhere.url, "").await;
        let order = customer.order(1_200).await;
        assert_eq!(customer.pay(&order).await.status, 200);
        order
    };
    let report = by_hand(&world.serve("").await).await;
    assert_eq!(report["not_charged"], json!([order]), "{report}");
}

#[tokio::test]
async fn a_double_charge_is_reported() {
    let world = World::new(Kind::Local, "--delay 10ms --failure-rate 0").await;
    let customer = world.serve("").await;
    let (once, twice) = (customer.order(1_200).await, customer.order(1_200).await);
    for order in [&once, &twice] {
        assert_eq!(customer.pay(order).await.status, 200);
    }
    let again = reqwest::Client::new().post(format!("{}/charge", world.provider.url));
    assert!(
        again
            .json(&json!({ "order": twice, "amount": 1_200 }))
            .send()
            .await
            .unwrap()
            .status()
            .is_success()
    );
    let report = by_hand(&customer).await;
    assert_eq!(report["charged_twice"], json!([twice]), "{report}");
    assert_eq!(report["not_charged"], json!([]), "{report}");
}

#[tokio::test]
async fn an_abandoned_payment_is_settled_by_the_scheduled_job() {
    // The provider makes the charge, but never responds.
    let world = World::new(Kind::Servers, "--delay 10ms --failure-rate 0 --lose-rate 1").await;
    let flags = "--provider-timeout 5s --settle-after 6s --reconcile-every 1s";
    let (one, other) = tokio::join!(world.serve(flags), world.serve(flags));
    let order = one.order(1_200).await;
    let reply = one.pay_until(&order, "no_answer").await;
    assert!(
        reply.status == 504 && reply.retry_after.is_some(),
        "{reply:?}"
    );

    let paid = async || {
        (other.get(&format!("/orders/{order}")).await.body["status"] == "paid").then_some(())
    };
    eventually("the order is settled", paid).await;
    assert_eq!(
        one.pay(&order).await.status,
        200,
        "who comes back late gets the receipt"
    );
    assert_eq!(world.charges(&order).await, 1);
    let succeeded = async || {
        let both = one.text("/metrics").await + &other.text("/metrics").await;
        both.contains(r#"distlock_job_last_success_timestamp_seconds{key="reconcile"}"#)
            .then_some(())
    };
    eventually("the metric of the last success", succeeded).await;
}
