//! The results of idempotent calls.

use std::collections::BTreeMap;

use distlock::{LockError, LockManager, distributed_lock};

use super::{DAY, signed};

/// A coupon code with characters that the stores have to escape.
pub(super) const CODE: &str = "50%/{é} off";

/// Longer than the 8 KiB up to which etcd reads a result together with the lock.
pub(super) const LONG: usize = 8_200;

pub(super) async fn write() {
    pay(1, 1200).await.unwrap();
    transfer(2, 1, 300).await.unwrap();
    redeem(CODE).await.unwrap();
    count_stock().await.unwrap();
}

pub(super) async fn write_long_result() {
    export().await.unwrap();
}

pub(super) async fn write_long_keys(locks: &LockManager) {
    pick(locks, 260).await.unwrap();
}

#[distributed_lock(key = "order:<order>", idempotent = "24h", fingerprint = cents)]
pub(super) async fn pay(order: u32, cents: u32) -> Result<String, LockError> {
    Ok(signed(cents))
}

#[distributed_lock(keys = ["account:<from>", "account:<to>"], idempotent = "24h", fingerprint = cents)]
pub(super) async fn transfer(from: u32, to: u32, cents: u32) -> Result<String, LockError> {
    Ok(signed(cents))
}

#[distributed_lock(key = "coupon:<code>", idempotent = "24h")]
pub(super) async fn redeem(code: &str) -> Result<String, LockError> {
    Ok(signed(code))
}

/// The result can't be saved, because the keys of a JSON object must be strings.
#[distributed_lock(key = "stock", idempotent = "24h")]
pub(super) async fn count_stock() -> Result<BTreeMap<(u32, u32), u32>, LockError> {
    Ok(BTreeMap::from([((1, 2), 3)]))
}

#[distributed_lock(key = "export", idempotent = "24h")]
pub(super) async fn export() -> Result<String, LockError> {
    Ok(signed("x".repeat(LONG)))
}

/// Locks two shelves, once for each item. With 260 items, the list of keys exceeds 16 KiB.
pub(super) async fn pick(locks: &LockManager, items: usize) -> Result<String, LockError> {
    let shelves = (0..items).map(|item| format!("shelf:{:058}", item % 2));
    let request = locks.lock_all(shelves).idempotent(DAY).name("work");
    request.run(async { Ok(signed(items)) }).await
}
