//! Tests the payment recipe that saves each attempt. The cases are bad cards, lost replies, and
//! four faults: a disconnect, a pause, a crash and a failover.

use std::time::{Duration, Instant};

use harness::eventually::eventually;
use harness::process::Child;
use harness::proxy::{Trip, Way};

use self::shop::Attempt;
use super::fake::Fake;
use super::{ROLE, Shop, client, report};
use crate::provider::PayError;
use crate::scenario::Fault;

sample!("charge-a-card-once-1");

mod shop {
    use super::{PayError, client};
    use crate::replica::pool;

    sample!("charge-a-card-once-2");

    pub(super) async fn charge(attempt: &Attempt) -> Result<String, PayError> {
        let Attempt {
            id,
            reference,
            cents,
            card,
            ..
        } = attempt;
        if reference.starts_with("refund:") {
            return client::create("refunds", format!("amount={cents}&charge={card}"), Some(id))
                .await;
        }
        client::create(
            "charges",
            client::charge_form(reference, *cents, card),
            Some(id),
        )
        .await
    }
}

pub(super) async fn checkout(card: &str) -> Result<String, PayError> {
    pay("order:42".to_owned(), 1200, card.to_owned()).await
}

async fn in_shop(test: impl AsyncFnOnce(&Shop)) {
    Shop::run(Fake::with_keys(), tables!("charge-a-card-once"), test).await;
}

/// Makes a call that reaches the provider, but never receives the response.
async fn lose_reply(shop: &Shop, call: impl Future<Output = Result<String, PayError>>) {
    shop.network
        .arm("POST /v1/", 0, Trip::LoseReply(Duration::ZERO));
    let outcome = call.await;
    assert!(matches!(outcome, Err(PayError::NoAnswer(_))), "{outcome:?}");
    shop.network.tripped(1).await;
}

#[tokio::test]
#[ignore = "needs `cargo xtask full stripe`"]
async fn an_order_can_be_paid_with_a_valid_card_after_a_bad_card_fails() {
    // Use an unknown saved card rather than an unknown one-time token, for which the fake Stripe
    // server would return a 500.
    for (case, card) in [
        ("An unknown token", "card_unknown"),
        ("A declined card", "tok_chargeDeclined"),
    ] {
        in_shop(async |_| {
            client::post("customers", "id=cus_1").await;
            let outcome = checkout(card).await;
            assert!(matches!(outcome, Err(PayError::Declined)), "{outcome:?}");

            let begin = Instant::now();
            checkout("tok_visa").await.unwrap();
            report(&format!("{case}, then a good card"), begin.elapsed(), 1).await;
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "needs `cargo xtask full stripe`"]
async fn starting_a_second_payment_does_not_change_the_idempotency_key_of_an_unfinished_one() {
    in_shop(async |shop| {
        lose_reply(shop, checkout("tok_visa")).await;
        let begin = Instant::now();

        let second = pay(
            "order:42:2".to_owned(),
            1200,
            "tok_chargeDeclined".to_owned(),
        )
        .await;
        assert!(matches!(second, Err(PayError::Declined)), "{second:?}");
        let (new, old) = tokio::join!(checkout("tok_mastercard"), checkout("tok_visa"));
        assert_eq!(new.unwrap(), old.unwrap());
        report(
            "A new payment while the old one is retried",
            begin.elapsed(),
            1,
        )
        .await;
    })
    .await;
}

#[tokio::test]
#[ignore = "needs `cargo xtask full stripe`"]
async fn a_retry_with_a_different_amount_fails_and_leaves_the_attempt_open() {
    in_shop(async |shop| {
        lose_reply(shop, checkout("tok_visa")).await;
        let begin = Instant::now();

        // First show that the fake rejects a new amount that is sent with the old idempotency key.
        let saved = shop::open_attempt("order:42").await.unwrap().unwrap();
        let error = send(&Attempt {
            cents: 1500,
            ..saved
        })
        .await
        .unwrap_err();
        assert!(error.to_string().contains("idempotency_error"), "{error}");

        let outcome = pay("order:42".to_owned(), 1500, "tok_visa".to_owned()).await;
        assert!(
            matches!(outcome, Err(PayError::DifferentAmount)),
            "{outcome:?}"
        );
        checkout("tok_visa").await.unwrap();
        report("A retry with another amount", begin.elapsed(), 1).await;
    })
    .await;
}

#[tokio::test]
#[ignore = "needs `cargo xtask full stripe`"]
async fn a_payment_can_be_retried_after_a_429_but_must_be_resolved_manually_after_a_500() {
    // For a token of the form `a|b`, the fake uses card `a` in one request and card `b` in the
    // next.
    in_shop(async |_| {
        let begin = Instant::now();
        checkout("tok_429|tok_visa").await.unwrap_err();
        assert_eq!(shop::open_references().await.unwrap().len(), 1);
        checkout("tok_429|tok_visa").await.unwrap();
        report("A 429, then a retry", begin.elapsed(), 1).await;
    })
    .await;

    in_shop(async |_| {
        for _ in 0..2 {
            checkout("tok_500|tok_visa").await.unwrap_err();
        }
        let begin = Instant::now();
        let stuck = shop::open_attempt("order:42").await.unwrap().unwrap();
        shop::mark_refused(&stuck.id).await.unwrap();
        checkout("tok_visa").await.unwrap();
        report("A replayed 500, then `mark_refused`", begin.elapsed(), 1).await;
    })
    .await;
}

#[tokio::test]
#[ignore = "needs `cargo xtask full stripe`"]
async fn retrying_a_refund_after_a_lost_response_does_not_refund_twice() {
    in_shop(async |shop| {
        let receipt = checkout("tok_visa").await.unwrap();
        let refund = |number| pay(format!("refund:42:{number}"), 500, receipt.clone());

        lose_reply(shop, refund(1)).await;
        refund(1).await.unwrap();
        assert_eq!(client::paid("refunds").await.unwrap().len(), 1);

        refund(2).await.unwrap();
        assert_eq!(client::paid("refunds").await.unwrap().len(), 2);
    })
    .await;
}

#[tokio::test]
#[ignore = "needs `cargo xtask full stripe`"]
async fn the_customer_is_charged_twice_if_the_database_loses_the_saved_attempt() {
    in_shop(async |shop| {
        lose_reply(shop, checkout("tok_visa")).await;
        shop.database.run("DELETE FROM attempts").await;

        let begin = Instant::now();
        checkout("tok_visa").await.unwrap();
        report(
            "Not survived: the database loses the attempt",
            begin.elapsed(),
            2,
        )
        .await;
    })
    .await;
}

macro_rules! faults {
    ($($name:ident: $fault:ident, $way:ident;)+) => {$(
        #[tokio::test]
        #[ignore = "needs `cargo xtask full stripe`"]
        async fn $name() {
            in_shop(async |shop| interrupt(shop, Fault::$fault, Way::$way).await).await;
        }
    )+};
}

faults! {
    disconnect_before_the_charge: Disconnect, Requests;
    disconnect_after_the_charge: Disconnect, Replies;
    pause_before_the_charge: Pause, Requests;
    pause_after_the_charge: Pause, Replies;
    crash_before_the_charge: Crash, Requests;
    crash_after_the_charge: Crash, Replies;
    failover_before_the_charge: LostWrites, Requests;
    failover_after_the_charge: LostWrites, Replies;
}

/// Injects a fault while another process's request or reply is held back, and then retries.
async fn interrupt(shop: &Shop, fault: Fault, way: Way) {
    let gate = shop.fake.proxy().await;
    gate.arm("POST /v1/charges", 0, Trip::Hold(way));
    let urls = [shop.store.url("first"), shop.database.url(), gate.address()];
    let holder = Child::spawn(ROLE, &urls.each_ref().map(String::as_str)).await;
    gate.tripped(1).await;

    let begin = Instant::now();
    match fault {
        Fault::Disconnect => {
            holder.say("drop");
            holder.event("dropped").await;
            gate.pass();
        }
        Fault::Pause => holder.stop(),
        Fault::Crash => {
            holder.kill();
            gate.reset();
        }
        _ => shop.store.erase().await,
    }
    let receipt = checkout("tok_visa").await.unwrap();
    let time_to_paid = begin.elapsed();

    // After these two faults, the child process is still alive. Let it continue, to check that its
    // delayed request and database write do no harm.
    if matches!(fault, Fault::Pause | Fault::LostWrites) {
        gate.pass();
        eventually("both requests to arrive", async || shop.fake.posts() == 2).await;
        holder.cont();
        holder.event("returned").await;
    }
    assert_eq!(checkout("tok_visa").await.unwrap(), receipt);

    let moment = if way == Way::Requests {
        "before"
    } else {
        "after"
    };
    report(&format!("{fault:?} {moment} the charge"), time_to_paid, 1).await;
}
