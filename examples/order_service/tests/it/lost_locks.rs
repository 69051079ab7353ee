//! Redis forgets the lock, is restarted, or is not there.

use crate::harness::{Kind, World};

const PROVIDER: &str = "--delay 3s --failure-rate 0";
const SERVICE: &str = "--ttl 2s --settle-after 12s";

#[tokio::test]
async fn a_redis_that_is_restarted_in_mid_payment_costs_no_second_charge() {
    let world = World::new(Kind::Servers, PROVIDER).await;
    let (one, other) = tokio::join!(world.serve(SERVICE), world.serve(SERVICE));
    let order = one.order(1_200).await;
    let restart_and_tap = async {
        world.is_asked_for(&order).await;
        world.redis().restart().await;
        other.pay_at_last(&order).await
    };
    let (first, last) = tokio::join!(one.pay_at_last(&order), restart_and_tap);
    world.is_idle().await;
    assert_eq!((first.status, last.status), (200, 200), "{first:?}, {last:?}");
    assert_eq!(first.body, last.body, "there are two receipts");
    assert_eq!(world.charges(&order).await, 1, "the customer was not charged exactly once");
}

#[tokio::test]
async fn a_paid_order_is_not_charged_again_after_its_receipt_has_left_the_store() {
    let world = World::new(Kind::Servers, "--delay 10ms --failure-rate 0").await;
    let customer = world.serve("").await;
    let order = customer.order(1_200).await;
    let first = customer.pay_at_last(&order).await;
    world.redis().query::<()>(&redis::cmd("FLUSHALL")).await.unwrap();
    assert_eq!((first.status, &first), (200, &customer.pay_at_last(&order).await));
    assert_eq!(world.charges(&order).await, 1);
}

#[tokio::test]
async fn a_lock_that_is_lost_in_mid_payment_is_503_and_the_payment_is_settled() {
    let world = World::new(Kind::Servers, "--delay 8s --failure-rate 0").await;
    // A loss is noticed after a third of the ttl.
    let customer = world.serve("--ttl 6s --settle-after 20s").await;
    let order = customer.order(1_200).await;
    let lose = async {
        world.is_asked_for(&order).await;
        assert!(world.redis().del(&format!("lock:{{order:{order}}}")).await, "there was no lock to delete");
    };
    let (reply, ()) = tokio::join!(customer.pay(&order), lose);
    assert_eq!((reply.status, reply.body["kind"].as_str()), (503, Some("lost")), "{reply:?}");

    let last = customer.pay_at_last(&order).await;
    world.is_idle().await;
    assert_eq!((last.status, world.charges(&order).await), (200, 1), "{last:?}");
}

#[tokio::test]
async fn a_redis_that_is_down_is_503_and_nobody_is_charged() {
    let world = World::new(Kind::Servers, PROVIDER).await;
    let customer = world.serve("--wait 2s").await;
    let order = customer.order(1_200).await;
    world.redis().kill();
    let reply = customer.pay(&order).await;
    assert_eq!((reply.status, reply.body["kind"].as_str()), (503, Some("lock")), "{reply:?}");
    world.is_idle().await;
    assert_eq!(world.charges(&order).await, 0);
}
