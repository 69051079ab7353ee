//! The HTTP handlers. Each parses its request, calls the service, and returns JSON.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::{Extension, Json};
use distlock::Lease;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::read::{Body, Id, Name};
use crate::app::App;
use crate::config::Protection;
use crate::error::Error;
use crate::pay::Receipt;
use crate::reconcile::{self, Report};
use crate::transfer::{self, Transfer};
use crate::{observe, stock, weaker};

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

#[derive(Deserialize)]
pub(super) struct NewAccount {
    balance: i64,
}

#[derive(Deserialize)]
pub(super) struct NewTransfer {
    from: Name,
    to: Name,
    amount: i64,
}

#[derive(Deserialize)]
pub(super) struct NewStock {
    sku: Name,
    count: i64,
}

#[derive(Deserialize)]
pub(super) struct Reservation {
    count: i64,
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

pub(super) async fn add_account(State(app): Shared, Body(account): Body<NewAccount>) -> Made {
    if account.balance < 0 {
        return Err(Error::Invalid("`balance` must not be negative"));
    }

    Ok((
        StatusCode::CREATED,
        Json(json!({ "id": app.store.add_account(account.balance).await? })),
    ))
}

pub(super) async fn account(State(app): Shared, Id(id): Id) -> Told {
    let balance = app.store.balance(&id).await?;
    Ok(Json(json!({ "id": id, "balance": balance })))
}

pub(super) async fn transfer(
    State(app): Shared,
    Extension(request): Extension<Lease>,
    Body(new): Body<NewTransfer>,
) -> Result<Json<Transfer>, Error> {
    let transfer = Transfer {
        from: new.from.0,
        to: new.to.0,
        amount: new.amount,
    };
    transfer::transfer(&app, request.key(), &transfer).await?;
    Ok(Json(transfer))
}

pub(super) async fn set_stock(State(app): Shared, Body(stock): Body<NewStock>) -> Made {
    let NewStock {
        sku: Name(sku),
        count,
    } = stock;
    stock::set(&app, &sku, count).await?;

    Ok((
        StatusCode::CREATED,
        Json(json!({ "sku": sku, "count": count })),
    ))
}

pub(super) async fn stock(State(app): Shared, Id(sku): Id) -> Told {
    let count = app.store.stock(&sku).await?;
    Ok(Json(json!({ "sku": sku, "count": count })))
}

pub(super) async fn reserve(
    State(app): Shared,
    Id(sku): Id,
    Body(reservation): Body<Reservation>,
) -> Told {
    let left = stock::reserve(&app, &sku, reservation.count).await?;
    Ok(Json(json!({ "sku": sku, "left": left })))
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
