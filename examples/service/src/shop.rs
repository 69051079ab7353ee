//! Stand-ins for your own code: authentication, the database, the payment provider and a queue.
//!
//! The provider records charges in `target/charges.txt`, so replicas that run in the same directory
//! see the same charges. Like a real provider, it makes one charge for each idempotency key.

use std::fs::{self, File};
use std::io::{self, Write};
use std::time::Duration;

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use distlock::LockError;
use tokio::time::sleep;

const CHARGES: &str = "target/charges.txt";
const USED_KEYS: &str = "target/idempotency-keys";

#[derive(Clone, Copy)]
pub(crate) struct Customer {
    pub(crate) id: u64,
}

/// A charge, as the provider reports it.
#[allow(dead_code, reason = "this stand-in only lists successful charges")]
pub(crate) enum Charge {
    Paid(String),
    Pending,
    Declined,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum PayError {
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error("the customer has no such order")]
    UnknownOrder,
    #[error("the card was declined")]
    Declined,
    #[error("the payment hasn't finished yet")]
    Pending,
    #[error("the payment provider didn't respond: {0}")]
    NoAnswer(#[from] io::Error),
}

impl IntoResponse for PayError {
    fn into_response(self) -> Response {
        match self {
            PayError::Lock(error) => error.into_response(),
            PayError::UnknownOrder => StatusCode::NOT_FOUND.into_response(),
            PayError::Declined => StatusCode::PAYMENT_REQUIRED.into_response(),
            PayError::Pending => {
                (StatusCode::SERVICE_UNAVAILABLE, [("Retry-After", "10")]).into_response()
            }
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
///
/// Send `key` as the idempotency key, and attach the order ID so that `list_charges` can find the
/// charge.
pub(crate) async fn charge(order: u64, cents: u64, key: &str) -> Result<String, PayError> {
    if order == 13 {
        return Err(PayError::Declined);
    }

    let receipt = format!("order {order}: {cents} cents\n");
    if claim(key)? {
        let mut charges = File::options().create(true).append(true).open(CHARGES)?;
        charges.write_all(receipt.as_bytes())?;
    } else {
        tracing::warn!(key, "the provider received a repeated charge");
    }

    sleep(Duration::from_secs(1)).await;
    Ok(receipt)
}

/// Records an idempotency key as the provider would, and returns whether the key is new.
fn claim(key: &str) -> io::Result<bool> {
    fs::create_dir_all(USED_KEYS)?;
    match File::create_new(format!("{USED_KEYS}/{}", key.replace([':', '/'], "-"))) {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
        Err(error) => Err(error),
    }
}

/// Asks the provider for all of an order's charges, including pending and declined ones.
pub(crate) async fn list_charges(order: u64) -> Result<Vec<Charge>, PayError> {
    sleep(Duration::from_millis(50)).await;
    if !fs::exists(CHARGES)? {
        return Ok(Vec::new());
    }

    let charges = fs::read_to_string(CHARGES)?;
    let receipts = charges.split_inclusive('\n').map(str::to_owned);
    let receipts = receipts.filter(|receipt| receipt.starts_with(&format!("order {order}:")));
    Ok(receipts.map(Charge::Paid).collect())
}

/// Returns the ID of a webhook event. Verify the sender's signature here.
pub(crate) fn verify_event(body: &str) -> Result<String, StatusCode> {
    if body.starts_with("evt_") {
        Ok(body.to_owned())
    } else {
        Err(StatusCode::BAD_REQUEST)
    }
}

/// Waits for the oldest message in the outbox, and returns it without removing it.
pub(crate) async fn peek_message() -> String {
    sleep(Duration::from_secs(30)).await;
    "an order has shipped".to_owned()
}

/// Sends a message to the broker. Retry here until the broker has accepted it.
pub(crate) async fn publish(message: &str) {
    sleep(Duration::from_millis(50)).await;
    tracing::info!(message, "published");
}

/// Deletes this message from the outbox, unless another leader has already done so.
pub(crate) async fn remove_message(_message: &str) {
    sleep(Duration::from_millis(50)).await;
}
