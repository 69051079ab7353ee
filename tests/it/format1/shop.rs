//! The application that wrote the saved results in the fixtures. Those results contain the paths of
//! the functions and types in this file, so don't move or rename any of them.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};

use distlock::{LockError, distributed_lock};
use serde::{Deserialize, Serialize};

/// Counts how many times the functions have run.
#[derive(Default)]
pub(super) struct Runs(AtomicU32);

impl Runs {
    pub(super) fn add<T>(&self, result: T) -> T {
        self.0.fetch_add(1, Ordering::Relaxed);
        result
    }

    pub(super) fn count(&self) -> u32 {
        self.0.load(Ordering::Relaxed)
    }
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Receipt {
    pub(super) order: u32,
    pub(super) cents: u32,
}

/// The fields are unsorted on purpose, here and in [`Address`].
#[derive(Serialize)]
pub(super) struct Cart {
    total: u32,
    coupon: Option<String>,
    weight: f32,
    address: Address,
}

#[derive(Serialize)]
struct Address {
    zip: u32,
    city: String,
}

impl Cart {
    /// Returns a cart whose JSON is shorter than 100 bytes, so its fingerprint is stored verbatim.
    pub(super) fn short() -> Cart {
        Cart {
            total: 1200,
            coupon: None,
            weight: 0.1,
            address: Address {
                zip: 8001,
                city: "Zürich".to_owned(),
            },
        }
    }

    /// Returns a cart whose JSON is longer than 100 bytes, so its fingerprint is stored as a hash.
    pub(super) fn long() -> Cart {
        Cart {
            address: Address {
                zip: 8001,
                city: "Zürich".repeat(20),
            },
            ..Cart::short()
        }
    }

    pub(super) fn with_coupon(self) -> Cart {
        Cart {
            coupon: Some("SALE".to_owned()),
            ..self
        }
    }
}

#[distributed_lock(key = "parcel:<id>", idempotent = "24h", skip(runs))]
pub(super) async fn ship(id: u32, runs: &Runs) -> Result<(), LockError> {
    runs.add(Ok(()))
}

/// This function differs from [`ship`] only in its name. The fixtures have no result for it.
#[distributed_lock(key = "parcel:<id>", idempotent = "24h", skip(runs))]
pub(super) async fn recall(id: u32, runs: &Runs) -> Result<(), LockError> {
    runs.add(Ok(()))
}

#[distributed_lock(key = "order:<order>", idempotent = "24h", skip(runs), fingerprint = cents)]
pub(super) async fn pay(order: u32, cents: u32, runs: &Runs) -> Result<Receipt, LockError> {
    runs.add(Ok(Receipt { order, cents }))
}

#[distributed_lock(key = "note:<id>", idempotent = "24h", skip(runs), fingerprint = text)]
pub(super) async fn note(id: u32, text: &str, runs: &Runs) -> Result<usize, LockError> {
    runs.add(Ok(text.len()))
}

#[distributed_lock(key = "cart:<id>", idempotent = "24h", skip(runs), fingerprint = cart)]
pub(super) async fn check_out(id: u32, cart: &Cart, runs: &Runs) -> Result<u32, LockError> {
    runs.add(Ok(cart.total))
}

#[distributed_lock(keys = ["account:<from>", "account:<to>"], idempotent = "24h", skip(runs), fingerprint = cents)]
pub(super) async fn transfer(
    from: u32,
    to: u32,
    cents: u32,
    runs: &Runs,
) -> Result<u32, LockError> {
    runs.add(Ok(cents))
}

pub(super) struct Ledger<'a>(pub(super) &'a Runs);

impl Ledger<'_> {
    #[distributed_lock(key = "entry:<id>", idempotent = "24h", skip(self))]
    pub(super) async fn book(&self, id: u32) -> Result<u32, LockError> {
        self.0.add(Ok(id))
    }
}

#[distributed_lock(key = "event:<id>", idempotent = "24h", skip(runs))]
pub(super) async fn handle<E>(id: u32, _event: E, runs: &Runs) -> Result<u32, LockError> {
    runs.add(Ok(id))
}

/// The function returned a plain `String` when it saved its result.
#[distributed_lock(key = "label:<id>", idempotent = "24h", skip(runs))]
pub(super) async fn label(id: u32, runs: &Runs) -> Result<String, LockError> {
    runs.add(Ok(format!("label \"{id}\"")))
}

/// The result can't be saved, because the keys of a JSON object must be strings.
#[distributed_lock(key = "shelf:<id>", idempotent = "24h", skip(runs))]
pub(super) async fn count_stock(
    id: u32,
    runs: &Runs,
) -> Result<BTreeMap<(u32, u32), u32>, LockError> {
    runs.add(Ok(BTreeMap::from([((1, 2), 3)])))
}

#[distributed_lock(key = "coupon:<code>", idempotent = "24h", skip(runs))]
pub(super) async fn redeem(code: &str, runs: &Runs) -> Result<String, LockError> {
    runs.add(Ok(code.to_owned()))
}

#[cfg(feature = "postgres")]
#[distributed_lock(key = "invoice:<order>", idempotent = "24h", skip(url, runs), fingerprint = cents, lease = lease)]
pub(super) async fn bill(
    order: u32,
    cents: u32,
    url: &str,
    runs: &Runs,
) -> Result<Receipt, LockError> {
    let mut client = crate::stores::postgres::client(url).await;
    let transaction = client.transaction().await.unwrap();
    let receipt = runs.add(Receipt { order, cents });
    distlock::postgres::save(&transaction, &lease, &receipt).await?;
    transaction.commit().await.unwrap();
    Ok(receipt)
}
