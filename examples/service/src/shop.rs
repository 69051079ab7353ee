//! Stand-ins for your own code: authentication, the database, the payment provider and a queue.
//!
//! The provider records charges in `target/charges.txt`, so replicas that run in the same directory
//! see the same charges. Like a real provider, it makes a new charge for every request.

use std::fs::{self, File};
use std::io::{self, Write};
use std::time::Duration;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use distlock::LockError;
use tokio::time::sleep;

const CHARGES: &str = "target/charges.txt";

#[derive(Clone, Copy)]
pub(crate) struct Customer {
    pub(crate) id: u64,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum PayError {
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error("the customer has no such order")]
    UnknownOrder,
    #[error("the card was declined")]
    Declined,
    #[error("the payment provider didn't respond: {0}")]
    NoAnswer(#[from] io::Error),
}

impl IntoResponse for PayError {
    fn into_response(self) -> Response {
        match self {
            PayError::Lock(error) => error.into_response(),
            PayError::UnknownOrder => StatusCode::NOT_FOUND.into_response(),
            PayError::Declined => StatusCode::PAYMENT_REQUIRED.into_response(),
            PayError::NoAnswer(error) => {
                tracing::warn!(%error, "the payment provider didn't respond");
                StatusCode::BAD_GATEWAY.into_response()
            }
        }
    }
}

/// Treats every client as customer 1. Check the request's credentials here.
pub(crate) async fn authenticate(mut request: Request) -> Request {
    request.extensions_mut().insert(Customer { id: 1 });
    request
}

/// Reads the price of a customer's order from the database.
pub(crate) async fn price(customer: Customer, order: u64) -> Result<u64, PayError> {
    sleep(Duration::from_millis(50)).await;
    match (customer.id, order) {
        (1, 1..) => Ok(1200),
        _ => Err(PayError::UnknownOrder),
    }
}

/// Charges the card, and returns the receipt a second later. Order 13 is always declined.
pub(crate) async fn charge(order: u64, cents: u64) -> Result<String, PayError> {
    if order == 13 {
        return Err(PayError::Declined);
    }

    // Send the order ID with the charge, so that `find_charge` can search for it.
    let receipt = format!("order {order}: {cents} cents\n");
    fs::create_dir_all("target")?;
    let mut charges = File::options().create(true).append(true).open(CHARGES)?;
    charges.write_all(receipt.as_bytes())?;

    sleep(Duration::from_secs(1)).await;
    Ok(receipt)
}

/// Asks the provider for an order's receipt. An `Err` means that the provider can't tell.
pub(crate) async fn find_charge(order: u64) -> Result<Option<String>, PayError> {
    sleep(Duration::from_millis(50)).await;
    if !fs::exists(CHARGES)? {
        return Ok(None);
    }

    let charges = fs::read_to_string(CHARGES)?;
    let mut receipts = charges.split_inclusive('\n').map(str::to_owned);
    Ok(receipts.find(|receipt| receipt.starts_with(&format!("order {order}:"))))
}

/// Returns the ID of a webhook event. Verify the sender's signature here.
pub(crate) fn verify_event(body: &str) -> Result<String, StatusCode> {
    if body.starts_with("evt_") {
        Ok(body.to_owned())
    } else {
        Err(StatusCode::BAD_REQUEST)
    }
}

/// Waits for the next message in the outbox.
pub(crate) async fn next_message() -> String {
    sleep(Duration::from_secs(30)).await;
    "an order has shipped".to_owned()
}
