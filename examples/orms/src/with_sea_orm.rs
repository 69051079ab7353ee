//! Pays an order using `SeaORM`.

use distlock::{LockError, distributed_lock, postgres};
use sea_orm::{
    ConnectionTrait, DatabaseConnection, DatabaseTransaction, DbBackend, Statement,
    TransactionTrait,
};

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
pub async fn pay(database: DatabaseConnection, id: i64) -> Result<String, Error> {
    let transaction = database.begin().await?;
    send(&transaction, postgres::hold_statement(&lease)?).await?;

    let insert = Statement::from_sql_and_values(
        DbBackend::Postgres,
        "INSERT INTO receipts VALUES ($1)",
        [id.into()],
    );
    transaction.execute_raw(insert).await?;

    let receipt = format!("receipt for order {id}");
    send(&transaction, postgres::save_statement(&lease, &receipt)?).await?;
    transaction.commit().await?;
    Ok(receipt)
}

/// Executes a distlock statement. This function requires a transaction, because the statement
/// wouldn't protect anything if it ran directly on the pool.
async fn send(
    transaction: &DatabaseTransaction,
    statement: postgres::Statement,
) -> Result<(), LockError> {
    let query = Statement::from_sql_and_values(
        DbBackend::Postgres,
        statement.sql(),
        [statement.parameter().into()],
    );
    transaction
        .execute_raw(query)
        .await
        .map(drop)
        .map_err(|error| statement.explain(error))
}
