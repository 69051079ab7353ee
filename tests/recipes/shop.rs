//! The complete service's module `shop`, with a provider that keeps its charges in memory.
//!
//! The provider ignores idempotency keys, so that they can't hide a repeated charge.

#[allow(dead_code, reason = "its provider is replaced")]
#[path = "../../examples/service/src/shop.rs"]
mod original;

pub(crate) use original::*;

use crate::fixture::{effects, record, seconds};

/// Once the provider has charged this order, it fails to list the order's charges.
pub(crate) const UNSEARCHABLE: u64 = 1;

/// This order has a declined charge, and another that is still pending.
pub(crate) const PENDING: u64 = 2;

pub(crate) async fn charge(order: u64, cents: u64, _key: &str) -> Result<String, PayError> {
    if order == 13 {
        return Err(PayError::Declined);
    }
    Ok(book(format!("charge {order}: {cents}")).await)
}

pub(crate) async fn list_charges(order: u64) -> Result<Vec<Charge>, PayError> {
    tokio::task::yield_now().await;
    if effects("the provider") == ["the provider hangs"] {
        std::future::pending::<()>().await;
    }

    let receipts = effects(&format!("charge {order}:"));
    match order {
        UNSEARCHABLE if !receipts.is_empty() => Err(std::io::Error::other("timeout").into()),
        PENDING => Ok(vec![Charge::Declined, Charge::Pending]),
        _ => Ok(receipts.into_iter().map(Charge::Paid).collect()),
    }
}

pub(crate) async fn refund(
    order: u64,
    number: u32,
    cents: u64,
    _key: &str,
) -> Result<String, PayError> {
    Ok(book(format!("refund {order}/{number}: {cents}")).await)
}

pub(crate) async fn find_refund(order: u64, number: u32) -> Result<Option<String>, PayError> {
    Ok(effects(&format!("refund {order}/{number}:")).pop())
}

async fn book(receipt: String) -> String {
    record(&receipt);
    seconds(1).await;
    receipt
}
