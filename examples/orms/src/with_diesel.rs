//! Pays an order using Diesel and diesel-async.

use diesel::sql_query;
use diesel::sql_types::{BigInt, Text};
use diesel_async::{AsyncConnection, AsyncPgConnection, RunQueryDsl};
use distlock::{LockError, distributed_lock, postgres};

use crate::Error;

#[distributed_lock(key = "order:<id>", wait = "10s", idempotent = "24h", skip(connection), on_drop = finish, lease = lease)]
pub async fn pay(mut connection: AsyncPgConnection, id: i64) -> Result<String, Error> {
    let work = async |transaction: &mut AsyncPgConnection| {
        send(transaction, postgres::hold_statement(&lease)?).await?;

        sql_query("INSERT INTO receipts VALUES ($1)")
            .bind::<BigInt, _>(id)
            .execute(transaction)
            .await?;

        let receipt = format!("receipt for order {id}");
        send(transaction, postgres::save_statement(&lease, &receipt)?).await?;
        Ok(receipt)
    };

    connection.transaction(work).await
}

/// Executes a distlock statement. Only call this inside a transaction, or the statement won't
/// protect anything. Diesel has no transaction type that could enforce this rule.
async fn send(
    transaction: &mut AsyncPgConnection,
    statement: postgres::Statement,
) -> Result<(), LockError> {
    let query = sql_query(statement.sql()).bind::<Text, _>(statement.parameter());
    query
        .execute(transaction)
        .await
        .map(drop)
        .map_err(|error| statement.explain(error))
}
