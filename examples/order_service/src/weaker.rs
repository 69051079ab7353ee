//! Less safe versions of [`App::pay`], which the fault test uses for comparison. Don't copy them.

use std::sync::Arc;

use distlock::distributed_lock;

use crate::app::App;
use crate::config::Protection;
use crate::error::Error;
use crate::pay::Receipt;

/// Pays an order with the configured protection.
///
/// # Errors
///
/// Returns the same errors as [`App::pay`].
pub async fn pay(app: Arc<App>, order: String, amount: i64) -> Result<Receipt, Error> {
    // `FinishLayer` lets a whole request finish only if it has started a function that saves a
    // result. To keep the comparison fair, run the weaker variants in a spawned task, which also
    // survives a disconnect.
    let task = match app.config.protection {
        // With `DeviceKey`, the router's `IdempotencyLayer` handles the key.
        Protection::None | Protection::DeviceKey => {
            tokio::spawn(async move { charge_if_open(&app, &order, amount).await })
        }
        Protection::Lock => tokio::spawn(async move { one_at_a_time(&app, &order, amount).await }),
        Protection::Idempotent => {
            tokio::spawn(async move { with_saved_result(&app, &order, amount).await })
        }
        Protection::Recover => return app.charge_once(&order, amount).await,
        Protection::All => return app.pay(&order, amount).await,
    };

    task.await.unwrap_or(Err(Error::Stopped))
}

#[distributed_lock(key = "order:<order>", wait = app.config.wait, max_hold = app.max_hold(), manager = app.locks)]
async fn one_at_a_time(app: &App, order: &str, amount: i64) -> Result<Receipt, Error> {
    charge_if_open(app, order, amount).await
}

#[distributed_lock(
    key = "order:<order>",
    idempotent = "24h",
    skip(app),
    fingerprint = amount,
    wait = app.config.wait,
    max_hold = app.max_hold(),
    manager = app.locks
)]
async fn with_saved_result(app: &App, order: &str, amount: i64) -> Result<Receipt, Error> {
    app.charge(order, amount).await
}

async fn charge_if_open(app: &App, order: &str, amount: i64) -> Result<Receipt, Error> {
    match app.store.order(order).await?.charge {
        Some(charge) => Ok(Receipt {
            order: order.to_owned(),
            charge,
        }),
        None => app.charge(order, amount).await,
    }
}
