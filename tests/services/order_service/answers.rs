//! Tests which HTTP response the service returns in each situation.

use std::time::Duration;

use futures_util::future::join_all;
use serde_json::json;

use crate::harness::{Kind, World};

const PROVIDER: &str = "--delay 10ms --failure-rate 0";

#[tokio::test]
async fn a_hundred_concurrent_payments_return_the_same_receipt() {
    let world = World::new(Kind::Servers, "--delay 500ms --failure-rate 0").await;
    let instances = join_all([world.serve(""), world.serve("")]).await;
    let order = instances[0].order(1_200).await;
    let replies = join_all((0..100).map(|tap| instances[tap % 2].pay_at_last(&order))).await;
    assert!(
        replies
            .iter()
            .all(|reply| reply.status == 200 && reply.body == replies[0].body),
        "{replies:?}"
    );
    assert_eq!(
        world.charges(&order).await,
        1,
        "the customer was not charged exactly once"
    );
    let paid = instances[0].get(&format!("/orders/{order}")).await.body;
    assert_eq!(
        (&paid["status"], &paid["charge"]),
        (&json!("paid"), &replies[0].body["charge"])
    );
}

#[tokio::test]
async fn a_paid_order_keeps_its_original_amount_and_receipt() {
    let world = World::new(Kind::Servers, PROVIDER).await;
    let customer = world.serve("").await;
    let order = customer.order(1_200).await;
    let first = customer.pay(&order).await;
    assert_eq!(first.status, 200, "{first:?}");

    let other = customer
        .post(&format!("/orders/{order}/pay"), &json!({ "amount": 1_300 }))
        .await;
    assert_eq!(
        (other.status, other.body["kind"].as_str()),
        (422, Some("invalid")),
        "{other:?}"
    );
    world
        .redis()
        .query::<()>(&redis::cmd("FLUSHALL"))
        .await
        .unwrap();
    assert_eq!(
        customer.pay_at_last(&order).await,
        first,
        "the database keeps the receipt when the store loses it"
    );
    assert_eq!(world.charges(&order).await, 1);
}

#[tokio::test]
async fn a_payment_requires_an_existing_order_and_the_right_amount() {
    let world = World::new(Kind::Local, PROVIDER).await;
    let customer = world.serve("").await;
    let order = customer.order(1_200).await;
    assert_eq!(customer.pay("no-such-order").await.status, 404);
    for body in [json!({}), json!({ "amount": 1 }), json!("nonsense")] {
        let reply = customer.post(&format!("/orders/{order}/pay"), &body).await;
        assert_eq!(
            (reply.status, reply.body["kind"].as_str()),
            (422, Some("invalid")),
            "{body}: {reply:?}"
        );
    }
    assert_eq!(world.charges(&order).await, 0);
}

#[tokio::test]
async fn a_held_lock_returns_409_with_a_short_retry_after() {
    let world = World::new(Kind::Servers, PROVIDER).await;
    let customer = world.serve("--wait 2s").await;
    let order = customer.order(1_200).await;
    let locks = world.locks().await;
    let lock = locks
        .lock(format!("order:{order}"))
        .ttl(Duration::from_secs(600));
    let guard = lock.acquire().await.unwrap();

    let reply = customer.pay_until(&order, "busy").await;
    assert_eq!(reply.status, 409, "{reply:?}");
    assert!(
        matches!(reply.retry_after, Some(1..=10)),
        "the lease of 600 s is no pause: {reply:?}"
    );
    drop(guard);
    assert_eq!(customer.pay_at_last(&order).await.status, 200);
}

#[tokio::test]
async fn a_failed_charge_returns_502_and_can_be_retried() {
    let world = World::new(Kind::Local, PROVIDER).await;
    let failing = world
        .another_provider("--delay 10ms --failure-rate 1")
        .await;
    let (order, refused) = {
        let customer = world.serve_with(&failing.url, "").await;
        let order = customer.order(1_200).await;
        let refused = customer.pay(&order).await;
        (order, refused)
    };
    assert_eq!(
        (refused.status, refused.body["kind"].as_str()),
        (502, Some("not_charged")),
        "{refused:?}"
    );
    let customer = world.serve("").await;
    assert_eq!(customer.pay(&order).await.status, 200);
}

#[tokio::test]
async fn a_redis_outage_returns_503_without_charging() {
    let world = World::new(Kind::Servers, PROVIDER).await;
    let customer = world.serve("--wait 2s").await;
    let order = customer.order(1_200).await;
    world.redis().kill();
    // `/reconcile` must fail too. It skips its work when its lock is busy, but a store outage is an
    // error.
    for reply in [
        customer.pay(&order).await,
        customer.post("/reconcile", &json!(null)).await,
    ] {
        assert_eq!(
            (reply.status, reply.body["kind"].as_str()),
            (503, Some("lock")),
            "{reply:?}"
        );
    }
    world.is_idle().await;
    assert_eq!(world.charges(&order).await, 0);
}
