//! The client of the mock provider in `provider.sql`, which the recipes call as `shop`.

#[allow(dead_code, clippy::unused_async, reason = "only its types are used")]
#[path = "../../../examples/service/src/shop.rs"]
mod original;

use std::io;

pub(crate) use original::{Charge, Customer, PayError};

use crate::replica::pool;

pub(crate) const TABLES: &str = include_str!("provider.sql");

pub(crate) async fn charge(order: u64, _cents: u64, key: &str) -> Result<String, PayError> {
    send(&order.to_string(), Some(key)).await
}

pub(crate) async fn charge_without_key(order: u64) -> Result<String, PayError> {
    send(&order.to_string(), None).await
}

pub(crate) async fn list_charges(order: u64) -> Result<Vec<Charge>, PayError> {
    let receipts = search(&order.to_string(), 0.0).await?.into_iter();
    Ok(receipts
        .map(|receipt| receipt.map_or(Charge::Declined, Charge::Paid))
        .collect())
}

pub(crate) async fn refund(
    order: u64,
    number: u32,
    _cents: u64,
    key: &str,
) -> Result<String, PayError> {
    send(&format!("refund {order}/{number}"), Some(key)).await
}

pub(crate) async fn find_refund(order: u64, number: u32) -> Result<Option<String>, PayError> {
    Ok(search(&format!("refund {order}/{number}"), 0.0)
        .await?
        .pop()
        .flatten())
}

/// Returns a receipt, or `None` if it was declined, for each charge since this Unix time.
pub(crate) async fn search(reference: &str, since: f64) -> Result<Vec<Option<String>>, PayError> {
    let sql = "SELECT CASE WHEN is_paid THEN id::text END FROM searchable
               WHERE reference = $1 AND created >= $2 ORDER BY searchable.id";
    let request = sqlx::query_scalar(sql).bind(reference).bind(since);
    Ok(request.fetch_all(&pool()).await.map_err(io::Error::other)?)
}

async fn send(reference: &str, key: Option<&str>) -> Result<String, PayError> {
    let request = sqlx::query_scalar("SELECT charge($1, $2)")
        .bind(reference)
        .bind(key);
    let receipt: Option<String> = request.fetch_one(&pool()).await.map_err(io::Error::other)?;
    receipt.ok_or(PayError::Declined)
}
