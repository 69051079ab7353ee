//! The handlers after adopting distlock.

use distlock::{distributed_lock, once};
use error_stack::Report;

use crate::error::{ShopError, no_lock};
use crate::shop::Shop;

/// Ships a parcel. With `keys=bare` and an empty prefix, this uses the same lock as the old code.
// Keep `wait` short, because requests also wait this long when the store is down.
#[distributed_lock(
    key = "order:<id>",
    wait = "5s",
    backoff = "10ms..20ms",
    on_drop = cancel, // as in the old code, dropping the request cancels the work
    or_else = no_lock
)]
pub async fn ship(shop: &Shop, id: u64) -> Result<String, Report<ShopError>> {
    shop.ship(id).await
}

/// Charges an order. The charge finishes even if its caller is cancelled.
///
/// This provider has no lookup and no idempotency keys, so a crash leaves the order in doubt, and a
/// retry charges again after 30 days or if a failover loses the result. For a real payment,
/// choose a recipe in `docs/recipes/payments.md`. With a provider like this one, follow
/// `docs/recipes/payments-without-keys.md#if-you-cant-query-the-provider`.
#[once(
    key = "payment:<id>",
    idempotent = "30d",
    skip(shop),
    wait = "2s",
    max_hold = "2m",
    or_else = no_lock
)]
pub async fn pay(shop: Shop, id: u64) -> Result<String, Report<ShopError>> {
    shop.charge(id).await
}
