//! Pays an order, writes its receipt and saves the result of the call in one transaction, with `sqlx`.
//!
//! `DATABASE_URL=postgres://.. cargo run -p order-service --example transaction`

use std::error::Error;
use std::time::Duration;

use distlock::{LockError, LockManager, distributed_lock, postgres};
use sqlx::PgPool;

#[derive(Debug, thiserror::Error)]
pub(crate) enum PayError {
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error(transparent)]
    Database(#[from] sqlx::Error),
}

/// Returns the receipt of the order. However often this is called, the order is paid once.
#[distributed_lock(key = "order:<id>", ttl = "5s", wait = "10s", idempotent = "24h", on_drop = finish, lease = lease)]
async fn pay(database: PgPool, id: i64) -> Result<String, PayError> {
    let mut transaction = database.begin().await?;
    // Nobody else gets the lock before this transaction ends, even if this process stands still for a minute.
    let lock = postgres::hold_parameter(&lease);
    sqlx::query("SELECT distlock_hold($1)").bind(lock).execute(&mut *transaction).await?;
    let receipt = format!("receipt for order {id}");
    sqlx::query("INSERT INTO receipts VALUES ($1, $2)").bind(id).bind(&receipt).execute(&mut *transaction).await?;
    // Later calls return this receipt. It's there if the work is.
    let result = postgres::save_parameter(&lease, &receipt)?;
    sqlx::query("SELECT distlock_save($1)").bind(result).execute(&mut *transaction).await?;
    transaction.commit().await?;
    Ok(receipt)
}

/// Pays an order three times at once. Returns the receipts.
pub(crate) async fn tap_three_times(url: &str) -> Result<[String; 3], Box<dyn Error>> {
    let database = PgPool::connect(url).await?;
    sqlx::query("CREATE TABLE IF NOT EXISTS receipts (order_id bigint, receipt text)").execute(&database).await?;
    let locks = LockManager::connect(url).await?;
    locks.migrate().await?;
    let (one, two, three) = locks
        .scope(async { tokio::join!(pay(database.clone(), 42), pay(database.clone(), 42), pay(database.clone(), 42)) })
        .await;
    locks.shutdown(Duration::from_secs(5)).await;
    Ok([one?, two?, three?])
}

#[allow(dead_code, reason = "a test only uses what is above")]
#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let url = std::env::var("DATABASE_URL").map_err(|_| "set DATABASE_URL to postgres://..")?;
    println!("{:?}", tap_three_times(&url).await?);
    Ok(())
}
