//! The manual's payment, with a provider that has idempotency keys.

use std::fs::File;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::time::Duration;

use distlock::LockError;
use tokio::time::sleep;

use crate::emit;

/// The lookup finds nothing for longer than any fault lasts, so it can't hide a missing key.
const SEARCH_LAG: Duration = Duration::from_secs(50);

const ROUND_TRIP: Duration = Duration::from_millis(20);

enum PayError {
    #[allow(dead_code, reason = "this provider accepts every card")]
    Declined,
    Other,
}

impl From<LockError> for PayError {
    fn from(_: LockError) -> PayError {
        PayError::Other
    }
}

/// Pays an order with the same timeout as the manual's handler.
pub(crate) async fn checkout(order: u64) {
    if let Ok(Ok(_)) = tokio::time::timeout(Duration::from_secs(12), pay(order, 1200)).await {
        emit("paid-with-key", &order.to_string());
    }
}

#[distlock::once(
    key = "order:<order>",
    recover = find_charge(order),  // checks whether an interrupted attempt charged the card
    settle = "2m",                 // how long a charge can take to show up there
    definite = PayError::Declined, // an error that proves nothing was charged
    max_hold = "10m",              // cancels a call that hangs
)]
async fn pay(order: u64, cents: u64) -> Result<String, PayError> {
    // The lookup finds old charges, and the idempotency key prevents repeats of recent ones.
    if let Some(receipt) = find_charge(order).await? {
        return Ok(receipt);
    }
    let idempotency_key = format!("order:{order}/{}", count_declines(order).await?);
    shop::charge(order, cents, &idempotency_key).await
}

async fn find_charge(order: u64) -> Result<Option<String>, PayError> {
    sleep(ROUND_TRIP).await;
    let created = record(&format!("charge-{order}"))
        .metadata()
        .and_then(|file| file.modified());
    let is_searchable = created.is_ok_and(|time| time.elapsed().is_ok_and(|age| age > SEARCH_LAG));
    Ok(is_searchable.then(|| order.to_string()))
}

async fn count_declines(_order: u64) -> Result<usize, PayError> {
    sleep(ROUND_TRIP).await;
    Ok(0)
}

mod shop {
    use super::{ErrorKind, File, PayError, ROUND_TRIP, emit, record, sleep};

    pub(super) async fn charge(order: u64, _cents: u64, key: &str) -> Result<String, PayError> {
        match File::create_new(record(&key.replace('/', "-"))) {
            Ok(_) => {
                emit("charge-with-key", &order.to_string());
                File::create(record(&format!("charge-{order}"))).map_err(|_| PayError::Other)?;
            }
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            Err(_) => return Err(PayError::Other),
        }

        sleep(ROUND_TRIP).await;
        Ok(order.to_string())
    }
}

/// Returns the path of a file in the provider's folder.
fn record(name: &str) -> PathBuf {
    PathBuf::from(std::env::args().nth(1).unwrap_or_default()).join(name)
}
