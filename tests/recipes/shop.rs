//! The complete service's module `shop`, with a provider that keeps its charges in memory.

#[allow(dead_code, reason = "its provider is replaced")]
#[path = "../../examples/service/src/shop.rs"]
mod original;

pub(crate) use original::*;

use crate::fixture::{effects, record, seconds};

/// The provider can't tell whether it has charged this order.
pub(crate) const UNSEARCHABLE: u64 = 1;

pub(crate) async fn charge(order: u64, cents: u64) -> Result<String, PayError> {
    if order == 13 {
        return Err(PayError::Declined);
    }
    Ok(book(format!("charge {order}: {cents}")).await)
}

pub(crate) async fn find_charge(order: u64) -> Result<Option<String>, PayError> {
    if order == UNSEARCHABLE {
        return Err(std::io::Error::other("timeout").into());
    }
    Ok(effects(&format!("charge {order}:")).pop())
}

pub(crate) async fn refund(order: u64, number: u32, cents: u64) -> Result<String, PayError> {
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
