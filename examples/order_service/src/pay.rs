//! Paying an order once. This is the part to copy.
//!
//! - distlock lets one call at a time work on an order. It saves the receipt, and returns it to every further call.
//! - distlock can't know whether the provider charged before a crash. The provider knows, so [`pay`] asks it.
//!
//! If your provider takes idempotency keys, send it the order's id as the key. Then charging again is safe, and you need none of what
//! this file does about pending payments.

use std::sync::Arc;
use std::time::Instant;

use distlock::{FencingToken, Lease, distributed_lock};
use serde::{Deserialize, Serialize};

use crate::app::App;
use crate::config::SENDING_MARGIN;
use crate::error::Error;
use crate::provider::Charged;
use crate::store::Order;

/// Says that an order is paid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    /// The order.
    pub order: String,
    /// The provider's name for the charge.
    pub charge: String,
}

/// Pays an order. However often a customer asks, and on however many devices, the card is charged once.
///
/// # Errors
///
/// The README has a table of them. After most of them, the same request may be sent again.
///
/// # Cancel safety
///
/// If the future is dropped, as when the customer hangs up, a payment that has begun goes on and saves its receipt.
#[distributed_lock(
    key = "order:<order>",
    idempotent = "24h",
    name = "pay",
    fingerprint = amount,
    on_drop = finish,
    wait = app.config.wait,
    max_hold = app.max_hold(),
    lease = lease,
    fencing_token = token,
    manager = app.locks
)]
pub async fn pay(app: Arc<App>, order: String, amount: i64) -> Result<Receipt, Error> {
    let order = app.store.enter_order(&order, token).await?;
    if order.amount != amount {
        return Err(Error::Invalid("the amount is not the order's"));
    }
    // An earlier call may have charged, and crashed before distlock could save its receipt.
    if let Some(charge) = earlier_charge(&app, &order, token).await? {
        return Ok(Receipt { order: order.id, charge });
    }
    charge(&app, order, &lease, token).await
}

/// Returns the charge of an earlier call, or `None` if it is certain that there is none.
async fn earlier_charge(app: &App, order: &Order, token: FencingToken) -> Result<Option<String>, Error> {
    let Some(pending_for) = order.pending_for else {
        return Ok(order.charge.clone());
    };
    // Until then, the provider may still be about to charge. So its list would prove nothing.
    let remaining = app.config.settle_after().saturating_sub(pending_for);
    if !remaining.is_zero() {
        return Err(Error::Unsettled { remaining });
    }
    let charge = app.provider.charges_for(&order.id).await?.into_iter().next().map(|charge| charge.charge);
    metrics::counter!("payments_settled_total", "charged" => if charge.is_some() { "yes" } else { "no" }).increment(1);
    match &charge {
        Some(charge) => app.store.save_paid(&order.id, token, charge).await?,
        None => app.store.delete_pending(&order.id, token).await?,
    }
    Ok(charge)
}

/// Saves the payment as pending, and then asks the provider for the charge. If this process dies in between, the next call finds the
/// pending payment.
async fn charge(app: &App, order: Order, lease: &Lease, token: FencingToken) -> Result<Receipt, Error> {
    let begin = Instant::now();
    app.store.save_pending(&order.id, token).await?;
    lease.ensure_held()?;
    // The next call counts from when the payment was saved. After a long pause, it could ask the provider before our charge is there.
    if begin.elapsed() > SENDING_MARGIN {
        app.store.delete_pending(&order.id, token).await?;
        return Err(Error::Delayed);
    }
    let asked = Instant::now();
    match app.provider.charge(&order.id, order.amount).await {
        Charged::Yes(charge) => {
            app.store.save_paid(&order.id, token, &charge).await?;
            Ok(Receipt { order: order.id, charge })
        }
        Charged::No(why) => {
            app.store.delete_pending(&order.id, token).await?;
            Err(Error::NotCharged(why))
        }
        // The payment stays pending, so the next call asks what became of it.
        Charged::Unknown(why) => {
            Err(Error::NoAnswer { why, remaining: app.config.settle_after().saturating_sub(asked.elapsed()) })
        }
    }
}

/// Finds out what became of a pending payment, for the nightly job. Returns `false` if nothing was pending.
///
/// # Errors
///
/// [`Error::Unsettled`] if it is too early, and those of the lock, the database and the provider.
#[distributed_lock(
    key = "order:<id>",
    wait = app.config.wait,
    max_hold = app.max_hold(),
    fencing_token = token,
    manager = app.locks
)]
pub async fn settle(app: &App, id: &str) -> Result<bool, Error> {
    let order = app.store.enter_order(id, token).await?;
    earlier_charge(app, &order, token).await?;
    Ok(order.pending_for.is_some())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// distlock looks at the lease before each poll of a function. This is about what comes after, in the same poll.
    #[tokio::test]
    async fn nothing_is_sent_under_a_lease_that_is_over() {
        let folder = tempfile::tempdir().unwrap();
        let app = App::in_folder(&folder).await;
        let order = app.store.add_order(1_200).await.unwrap();
        let guard = app.locks.lock("over").fencing_token(true).acquire().await.unwrap();
        let (lease, token) = (guard.lease().clone(), guard.lease().fencing_token().unwrap());
        guard.release().await.unwrap();

        let order = app.store.enter_order(&order, token).await.unwrap();
        // There is no provider, so a request to it would end as `NotCharged`.
        let outcome = charge(&app, order, &lease, token).await;
        assert!(matches!(outcome, Err(Error::Lock(_))), "{outcome:?}");
    }

    #[tokio::test]
    async fn a_settled_order_refuses_earlier_holders() {
        let folder = tempfile::tempdir().unwrap();
        let app = App::in_folder(&folder).await;
        let order = app.store.add_order(1_200).await.unwrap();
        assert!(!settle(&app, &order).await.unwrap(), "there was nothing to settle");
        let late = app.store.enter_order(&order, FencingToken::MIN).await;
        assert!(matches!(late, Err(Error::Late)), "{late:?}");
    }
}
