//! The handler before adopting distlock, with a hand-written lock.

use std::time::{Duration, Instant};

use error_stack::Report;
use redis::cmd;
use tokio::time::sleep;
use uuid::Uuid;

use crate::error::ShopError;
use crate::shop::Shop;

const RELEASE: &str =
    "if redis.call('GET', KEYS[1]) == ARGV[1] then redis.call('DEL', KEYS[1]) end";

/// Ships a parcel while holding the `order:<id>` lock. The lock is never renewed.
pub async fn ship(shop: &Shop, id: u64) -> Result<String, Report<ShopError>> {
    let key = format!("order:{id}");
    let token = Uuid::new_v4().to_string();

    let mut acquire = cmd("SET");
    acquire.arg(&key).arg(&token).arg("NX").arg("EX").arg(30);
    let begin = Instant::now();
    while !shop.query::<bool>(&acquire).await? {
        if begin.elapsed() > Duration::from_secs(60) {
            return Err(Report::new(ShopError::Unavailable(Duration::from_secs(1))));
        }
        sleep(Duration::from_millis(20)).await;
    }

    let shipped = shop.ship(id).await;
    shop.query::<()>(cmd("EVAL").arg(RELEASE).arg(1).arg(&key).arg(&token))
        .await?;
    shipped
}
