//! What is said over HTTP, and when.

use std::time::Duration;

use serde_json::json;

use crate::harness::{Kind, World};

const PROVIDER: &str = "--delay 10ms --failure-rate 0";

#[tokio::test]
async fn an_order_that_is_paid_refuses_another_amount_on_sqlite_and_memory() {
    an_order_that_is_paid_refuses_another_amount(Kind::Local).await;
}

#[tokio::test]
async fn an_order_that_is_paid_refuses_another_amount_on_postgres_and_redis() {
    an_order_that_is_paid_refuses_another_amount(Kind::Servers).await;
}

async fn an_order_that_is_paid_refuses_another_amount(kind: Kind) {
    let world = World::new(kind, PROVIDER).await;
    let customer = world.serve("").await;
    let order = customer.order(1_200).await;
    let first = customer.pay(&order).await;
    assert_eq!(first.status, 200, "{first:?}");

    let other = customer.post(&format!("/orders/{order}/pay"), &json!({ "amount": 1_300 })).await;
    assert_eq!((other.status, other.body["kind"].as_str()), (422, Some("invalid")), "{other:?}");
    assert_eq!(world.charges(&order).await, 1);
    assert_eq!(customer.pay(&order).await.body, first.body, "a repeat doesn't get the first answer");
}

#[tokio::test]
async fn a_payment_needs_an_order_and_its_amount() {
    let world = World::new(Kind::Local, PROVIDER).await;
    let customer = world.serve("").await;
    let order = customer.order(1_200).await;
    assert_eq!(customer.pay("no-such-order").await.status, 404);
    for body in [json!({}), json!({ "amount": 1 }), json!("nonsense")] {
        let reply = customer.post(&format!("/orders/{order}/pay"), &body).await;
        assert_eq!((reply.status, reply.body["kind"].as_str()), (422, Some("invalid")), "{body}: {reply:?}");
    }
    assert_eq!(world.charges(&order).await, 0);
}

#[tokio::test]
async fn every_device_gets_the_same_receipt() {
    let world = World::new(Kind::Local, PROVIDER).await;
    let customer = world.serve("").await;
    let order = customer.order(1_200).await;
    let phone = customer.pay_at_last_from("phone", &order).await;
    let laptop = customer.pay_at_last_from("laptop", &order).await;
    assert_eq!((phone.status, &phone), (200, &laptop));
    assert_eq!(world.charges(&order).await, 1);
}

#[tokio::test]
async fn a_lock_that_somebody_holds_is_409_with_what_is_left_of_the_lease() {
    let world = World::new(Kind::Servers, PROVIDER).await;
    let customer = world.serve("--wait 2s").await;
    let order = customer.order(1_200).await;
    let locks = world.locks().await;
    let lock = locks.lock(format!("order:{order}")).ttl(Duration::from_secs(600));
    let guard = lock.acquire().await.unwrap();

    let reply = customer.pay_until(&order, "busy").await;
    assert_eq!(reply.status, 409, "{reply:?}");
    let after = reply.retry_after.expect("it is told when to come back");
    assert!((300..=600).contains(&after), "not what is left of a lease of 600 s: {reply:?}");
    drop(guard);
    assert_eq!(customer.pay_at_last(&order).await.status, 200);
}

#[tokio::test]
async fn a_provider_that_makes_no_charge_is_502_and_the_same_payment_may_come_again() {
    let world = World::new(Kind::Local, PROVIDER).await;
    let failing = world.another_provider("--delay 10ms --failure-rate 1").await;
    let (order, refused) = {
        let customer = world.serve_with(&failing.url, "").await;
        let order = customer.order(1_200).await;
        let refused = customer.pay(&order).await;
        (order, refused)
    };
    assert_eq!((refused.status, refused.body["kind"].as_str()), (502, Some("not_charged")), "{refused:?}");
    let customer = world.serve("").await;
    assert_eq!(customer.pay(&order).await.status, 200);
}
