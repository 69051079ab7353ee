//! Paying an order once, with a provider that has no idempotency keys. This is the part to copy.
//!
//! distlock marks the order in its store before the charge begins. If that attempt ends without a
//! receipt, the order is in doubt: the next call asks the provider for the charge, and charges only
//! when it is certain that there is none.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::app::App;
use crate::error::Error;
use crate::provider::Charged;

/// Says that an order is paid.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    /// The order.
    pub order: String,
    /// The provider's name for the charge.
    pub charge: String,
}

/// Pays an order. However often a customer asks, and on however many devices, the card is charged
/// once.
///
/// # Errors
///
/// The README has a table of them. After most of them, the same request may be sent again.
///
/// # Cancel safety
///
/// If the future is dropped, as when the customer hangs up, a charge that has begun goes on and
/// saves its receipt.
pub async fn pay(app: Arc<App>, order: String, amount: i64) -> Result<Receipt, Error> {
    // These checks come before the lock, so that their errors leave no doubt.
    let stored = app.store.order(&order).await?;
    if stored.amount != amount {
        return Err(Error::Invalid("the amount is not the order's"));
    }
    match stored.charge {
        // distlock keeps a receipt for a week. The database keeps it for good.
        Some(charge) => Ok(Receipt { order, charge }),
        None => charge_once(app, order, amount, Purpose::Charge).await,
    }
}

/// Why an order's payment is called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// A customer wants to pay.
    Charge,
    /// The reconciliation wants to end a doubt, and must not charge a customer who has left.
    Reconcile,
}

impl Purpose {
    /// Only a customer waits for another call.
    fn wait(self, app: &App) -> Duration {
        match self {
            Purpose::Charge => app.config.wait,
            Purpose::Reconcile => Duration::ZERO,
        }
    }
}

#[distlock::once(
    key = "order:<order>",
    skip(app, purpose),
    idempotent = "7d",
    recover = find_charge(&app, &order),
    settle = app.config.settle_after(),
    definite = Error::NotCharged(_),
    wait = purpose.wait(&app),
    max_hold = app.max_hold(),
    manager = app.locks
)]
pub(crate) async fn charge_once(
    app: Arc<App>,
    order: String,
    amount: i64,
    purpose: Purpose,
) -> Result<Receipt, Error> {
    match purpose {
        Purpose::Charge => charge(&app, &order, amount).await,
        // It is certain now that there is no charge. This definite error clears the doubt.
        Purpose::Reconcile => Err(Error::NotCharged(
            "the interrupted payment is not in its list".to_owned(),
        )),
    }
}

/// Asks the provider for a charge, without any protection.
pub(crate) async fn charge(app: &App, order: &str, amount: i64) -> Result<Receipt, Error> {
    match app.provider.charge(order, amount).await {
        Charged::Yes(charge) => save_receipt(app, order, charge).await,
        Charged::No(why) => Err(Error::NotCharged(why)),
        Charged::Unknown(why) => Err(Error::NoAnswer(why)),
    }
}

/// Looks for the charge of an interrupted attempt. If there is one, this does the rest of that
/// attempt's work.
async fn find_charge(app: &App, order: &str) -> Result<Option<Receipt>, Error> {
    match app.provider.charges_for(order).await?.into_iter().next() {
        Some(found) => Ok(Some(save_receipt(app, order, found.charge).await?)),
        None => Ok(None),
    }
}

async fn save_receipt(app: &App, order: &str, charge: String) -> Result<Receipt, Error> {
    app.store.save_paid(order, &charge).await?;
    Ok(Receipt {
        order: order.to_owned(),
        charge,
    })
}

/// Ends the doubt about an order, and never charges.
pub(crate) async fn settle(app: &Arc<App>, order: &str) -> Result<Receipt, Error> {
    let amount = app.store.order(order).await?.amount;
    charge_once(app.clone(), order.to_owned(), amount, Purpose::Reconcile).await
}
