//! Pays an order using sqlx 0.8. The same code works with 0.9.

use distlock::{distributed_lock, postgres};
use sqlx::PgPool;

use crate::Error;

// sqlx's `begin` isn't cancel safe, so the function always finishes. If the lock is lost, `hold`
// fails before anything is written.
#[distributed_lock(
    key = "order:<id>",
    wait = "10s",
    idempotent = "24h",
    skip(database),
    on_drop = finish,
    on_lost = finish,
    lease = lease,
)]
pub async fn pay(database: PgPool, id: i64) -> Result<String, Error> {
    let mut transaction = database.begin().await?;
    postgres::sqlx_hold!(&mut transaction, &lease).await?;

    sqlx::query("INSERT INTO receipts VALUES ($1)")
        .bind(id)
        .execute(&mut *transaction)
        .await?;

    let receipt = format!("receipt for order {id}");
    postgres::sqlx_save!(&mut transaction, &lease, &receipt).await?;
    transaction.commit().await?;
    Ok(receipt)
}
