//! Replaces the `shop` module of `examples/service` with an in-memory database and fake providers.

#[allow(dead_code, reason = "its files are replaced")]
#[path = "../../examples/service/src/shop.rs"]
mod original;

use std::cell::RefCell;

pub(crate) use original::*;
use tokio::task::yield_now;

use crate::fixture::{effects, record, seconds};

/// A card that the fake provider charges without ever responding.
pub(crate) const UNANSWERED: &str = "unanswered";

thread_local! {
    /// The reference, amount and card of each payment attempt. An attempt's ID is its index in this
    /// list, and its outcome is stored in the fixture's log of effects.
    static ATTEMPTS: RefCell<Vec<(String, i64, String)>> = const { RefCell::new(Vec::new()) };
}

pub(crate) async fn price(customer: Customer, order: u64) -> Result<i64, PayError> {
    let cents = original::price(customer, order).await?;
    let is = |change| effects(change).contains(&format!("{change} {order}"));
    if is("cancelled") {
        return Err(PayError::UnknownOrder);
    }
    Ok(if is("discounted") { 900 } else { cents })
}

pub(crate) async fn begin_attempt(
    reference: &str,
    cents: i64,
    card: &str,
) -> anyhow::Result<Attempt> {
    yield_now().await;
    let find = || unrefused().find(|attempt| attempt.reference == reference);
    if find().is_none() {
        ATTEMPTS.with_borrow_mut(|rows| rows.push((reference.into(), cents, card.into())));
    }
    Ok(find().unwrap())
}

pub(crate) async fn save_receipt(id: &str, receipt: &str) -> anyhow::Result<()> {
    yield_now().await;
    record(format!("receipt {id}: {receipt}"));
    Ok(())
}

pub(crate) async fn mark_refused(id: &str) -> anyhow::Result<()> {
    yield_now().await;
    record(format!("refusal {id}:"));
    Ok(())
}

pub(crate) async fn open_references() -> anyhow::Result<Vec<String>> {
    let open = unrefused().filter(|it| it.receipt.is_none());
    Ok(open.map(|it| it.reference).collect())
}

pub(crate) async fn open_attempt(reference: &str) -> anyhow::Result<Option<Attempt>> {
    Ok(unrefused().find(|it| it.reference == reference && it.receipt.is_none()))
}

/// Makes one charge for each idempotency key, and responds a second later.
pub(crate) async fn charge(attempt: &Attempt) -> Result<String, PayError> {
    yield_now().await;
    record(format!("request {}", attempt.id));
    if attempt.card == "declined" {
        return Err(PayError::Declined);
    }

    let receipt = format!("charge {} with key {}.", attempt.reference, attempt.id);
    if effects(&receipt).is_empty() {
        record(&receipt);
    }
    seconds(1).await;
    if attempt.card == UNANSWERED {
        return Err(std::io::Error::other("timeout").into());
    }
    Ok(receipt)
}

pub(crate) async fn email_invoice(order: u64) -> Result<(), MailError> {
    record(format!("invoice {order}"));
    seconds(1).await;
    Ok(())
}

fn unrefused() -> impl Iterator<Item = Attempt> {
    let rows = ATTEMPTS.with_borrow(Vec::clone).into_iter().enumerate();
    let rows = rows.filter(|(id, _)| effects(&format!("refusal {id}:")).is_empty());
    rows.map(|(id, (reference, cents, card))| {
        let prefix = format!("receipt {id}: ");
        Attempt {
            id: id.to_string(),
            reference,
            cents,
            card,
            receipt: effects(&prefix).pop().map(|it| it.replace(&prefix, "")),
            is_too_old: false,
        }
    })
}
