//! Tests that transfers between accounts never create or lose money.

use futures_util::future::join_all;
use serde_json::json;

use crate::harness::{Customer, Kind, World, eventually};

#[tokio::test]
async fn transfers_in_both_directions_preserve_the_total_balance() {
    let world = World::new(Kind::Servers, "").await;
    let instances = join_all([world.serve(""), world.serve("")]).await;
    let (one, other) = (
        account(&instances[0], 1_000).await,
        account(&instances[0], 0).await,
    );
    let forth = json!({ "from": one, "to": other, "amount": 30 });
    let back = json!({ "from": other, "to": one, "amount": 20 });
    let transfers = (0..40).map(|at| {
        let transfer = if at % 2 == 0 { &forth } else { &back };
        instances[at / 2 % instances.len()].post_at_last("/transfers", transfer)
    });
    let replies = join_all(transfers).await;

    let done = |from: &str| {
        replies
            .iter()
            .filter(|reply| reply.status == 200 && reply.body["from"] == from)
            .count()
    };
    let refused = replies
        .iter()
        .filter(|reply| reply.body["kind"] == "not_enough")
        .count();
    let (forth, back) = (
        i64::try_from(done(&one)).unwrap(),
        i64::try_from(done(&other)).unwrap(),
    );
    assert_eq!(
        forth + back + i64::try_from(refused).unwrap(),
        40,
        "some failed otherwise: {replies:?}"
    );

    // All transfers from the first account must succeed, because it has enough money. The second
    // account starts empty, so some of its transfers may be rejected.
    assert_eq!(forth, 20, "{replies:?}");
    let moved = 30 * forth - 20 * back;
    assert_eq!(
        (
            balance(&instances[0], &one).await,
            balance(&instances[0], &other).await
        ),
        (1_000 - moved, moved)
    );
}

#[tokio::test]
async fn invalid_or_unfunded_transfers_move_no_money() {
    let world = World::new(Kind::Local, "").await;
    let customer = world.serve("").await;
    let (one, other) = (account(&customer, 10).await, account(&customer, 0).await);
    let transfer = async |to: &str, amount| {
        customer
            .post_at_last(
                "/transfers",
                &json!({ "from": one, "to": to, "amount": amount }),
            )
            .await
            .status
    };
    assert_eq!(transfer(&other, 11).await, 409);
    assert_eq!(transfer("nobody", 1).await, 404);
    assert_eq!(transfer(&one, 1).await, 422);
    assert_eq!(transfer(&other, 10).await, 200);
    assert_eq!(
        (
            balance(&customer, &one).await,
            balance(&customer, &other).await
        ),
        (0, 10)
    );
}

#[tokio::test]
async fn a_transfer_retried_with_the_same_key_is_made_once() {
    let world = World::new(Kind::Servers, "").await;
    let instances = join_all([world.serve(""), world.serve("")]).await;
    let (one, other) = (
        account(&instances[0], 1_000).await,
        account(&instances[0], 0).await,
    );
    let transfer = json!({ "from": one, "to": other, "amount": 30 });
    let sent = (0..20).map(|at| {
        let customer = &instances[at % instances.len()];
        let transfer = &transfer;
        async move {
            eventually("the transfer is made", async || {
                let reply = customer.post_with("once", "/transfers", transfer).await;
                (reply.status == 200).then_some(reply)
            })
            .await
        }
    });
    for reply in join_all(sent).await {
        assert_eq!(reply.body, transfer, "{reply:?}");
    }
    assert_eq!(
        (
            balance(&instances[0], &one).await,
            balance(&instances[0], &other).await
        ),
        (970, 30)
    );
    let another = json!({ "from": one, "to": other, "amount": 31 });
    let reused = instances[0].post_with("once", "/transfers", &another).await;
    assert_eq!(
        (reused.status, reused.body["type"].as_str()),
        (422, Some("urn:distlock:key-reused")),
        "{reused:?}"
    );
    let unreadable = instances[0]
        .post_with(&"k".repeat(256), "/transfers", &another)
        .await;
    assert_eq!(
        unreadable.status, 400,
        "what its sender relies on must not be left out: {unreadable:?}"
    );
    assert_eq!(balance(&instances[0], &one).await, 970);
}

#[tokio::test]
async fn a_transfer_requires_an_idempotency_key() {
    let world = World::new(Kind::Local, "").await;
    let customer = world.serve("").await;
    let (one, other) = (account(&customer, 10).await, account(&customer, 0).await);
    let request = reqwest::Client::new().post(format!("{}/transfers", customer.service.url));
    let reply = request
        .json(&json!({ "from": one, "to": other, "amount": 1 }))
        .send()
        .await
        .unwrap();
    assert_eq!(reply.status(), 400);
    assert_eq!(
        reply.json::<serde_json::Value>().await.unwrap()["type"],
        "urn:distlock:key-missing"
    );
    assert_eq!(balance(&customer, &one).await, 10);
}

async fn account(customer: &Customer, balance: i64) -> String {
    let made = customer
        .post("/accounts", &json!({ "balance": balance }))
        .await;
    made.body["id"].as_str().unwrap().to_owned()
}

async fn balance(customer: &Customer, account: &str) -> i64 {
    customer.get(&format!("/accounts/{account}")).await.body["balance"]
        .as_i64()
        .unwrap()
}
