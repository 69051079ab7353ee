//! Payments with less protection than [`pay`](crate::pay::pay). The drill compares them. Don't copy
//! them.

use std::sync::Arc;

use distlock::distributed_lock;

use crate::app::App;
use crate::config::Protection;
use crate::error::Error;
use crate::pay::{self, Purpose, Receipt, charge};

/// Pays an order as protected as the configuration says.
///
/// # Errors
///
/// Those of [`pay`](crate::pay::pay).
pub async fn pay(app: &Arc<App>, order: &str, amount: i64) -> Result<Receipt, Error> {
    match app.config.protection {
        // For the device's key, the router has a layer.
        Protection::None | Protection::DeviceKey => charge_if_open(app, order, amount).await,
        Protection::Lock => one_at_a_time(app, order, amount).await,
        Protection::Idempotent => with_saved_result(app, order, amount).await,
        Protection::Recover => {
            pay::charge_once(app.clone(), order.to_owned(), amount, Purpose::Charge).await
        }
        Protection::All => pay::pay(app.clone(), order.to_owned(), amount).await,
    }
}

#[distributed_lock(key = "order:<order>", wait = app.config.wait, max_hold = app.max_hold(), manager = app.locks)]
async fn one_at_a_time(app: &App, order: &str, amount: i64) -> Result<Receipt, Error> {
    charge_if_open(app, order, amount).await
}

#[distributed_lock(
    key = "order:<order>",
    idempotent = "24h",
    fingerprint = amount,
    wait = app.config.wait,
    max_hold = app.max_hold(),
    manager = app.locks
)]
async fn with_saved_result(app: &App, order: &str, amount: i64) -> Result<Receipt, Error> {
    charge(app, order, amount).await
}

async fn charge_if_open(app: &App, order: &str, amount: i64) -> Result<Receipt, Error> {
    match app.store.order(order).await?.charge {
        Some(charge) => Ok(Receipt {
            order: order.to_owned(),
            charge,
        }),
        None => charge(app, order, amount).await,
    }
}
