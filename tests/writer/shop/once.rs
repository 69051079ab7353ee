//! The results of `#[once]`, which fingerprints the parameters, and of calls that share a token.

use distlock::{LockError, LockManager, distributed_lock, once};

use super::signed;

pub(super) async fn write() {
    subscribe(1, 900, None, 4242, 123).await.unwrap();
}

#[once(key = "plan:<id>", at_most_once, idempotent = "24h")]
pub(super) async fn subscribe(
    id: u32,
    cents: u32,
    coupon: Option<u32>,
    card: u64,
    cvc: u64,
) -> Result<String, LockError> {
    let _ = (coupon, card, cvc);
    Ok(signed(cents))
}

#[cfg(not(before = "stacks"))]
pub(super) async fn write_stacks(locks: &LockManager) {
    ship(1, 7).await.unwrap();
    let outer = locks.lock("label:1");
    outer.run(print_label(1)).await.unwrap();
}

#[cfg(not(before = "stacks"))]
#[once(key = "parcel:<parcel>", at_most_once, idempotent = "24h")]
#[once(key = "request:<request>", at_most_once, idempotent = "24h")]
pub(super) async fn ship(parcel: u32, request: u32) -> Result<String, LockError> {
    Ok(signed("shipped"))
}

#[cfg(not(before = "stacks"))]
#[distributed_lock(key = "label:<id>", idempotent = "24h", reentrant = true)]
pub(super) async fn print_label(id: u32) -> Result<String, LockError> {
    Ok(signed("printed"))
}
