//! The HTTP handlers. Each parses its request, calls the service, and returns JSON.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::read::{Body, Id};
use crate::app::App;
use crate::config::Protection;
use crate::error::Error;
use crate::pay::Receipt;
use crate::reconcile::{self, Report};
use crate::{observe, weaker};

type Shared = State<Arc<App>>;
type Told = Result<Json<Value>, Error>;
type Made = Result<(StatusCode, Json<Value>), Error>;

#[derive(Deserialize)]
pub(super) struct NewOrder {
    amount: i64,
}

#[derive(Serialize)]
pub(super) struct OrderView {
    id: String,
    amount: i64,
    status: &'static str,
    charge: Option<String>,
}

/// The amount that the customer has agreed to pay.
#[derive(Deserialize)]
pub(super) struct Agreed {
    amount: i64,
}

pub(super) async fn add_order(State(app): Shared, Body(order): Body<NewOrder>) -> Made {
    if order.amount <= 0 {
        return Err(Error::Invalid("`amount` must be greater than zero"));
    }

    Ok((
        StatusCode::CREATED,
        Json(json!({ "id": app.store.add_order(order.amount).await? })),
    ))
}

pub(super) async fn order(State(app): Shared, Id(id): Id) -> Result<Json<OrderView>, Error> {
    let order = app.store.order(&id).await?;
    let status = if order.charge.is_some() {
        "paid"
    } else {
        "open"
    };

    Ok(Json(OrderView {
        id,
        amount: order.amount,
        status,
        charge: order.charge,
    }))
}

pub(super) async fn pay(
    State(app): Shared,
    Id(order): Id,
    Body(Agreed { amount }): Body<Agreed>,
) -> Result<Json<Receipt>, Error> {
    let outcome = match app.config.protection {
        Protection::All => app.pay(&order, amount).await,
        _ => weaker::pay(app, order, amount).await,
    };

    observe::note_payment(&outcome);
    outcome.map(Json)
}

/// Runs the nightly reconciliation on demand, even if it ran recently.
pub(super) async fn reconcile(State(app): Shared) -> Result<Json<Report>, Error> {
    reconcile::reconcile(&app).await.map(Json)
}

/// Checks this instance and its database. The lock store isn't checked, because reads work without
/// locks, and restarting this instance wouldn't bring the store back.
pub(super) async fn health(State(app): Shared) -> Told {
    app.store.ping().await?;
    Ok(Json(json!({ "status": "ok" })))
}
