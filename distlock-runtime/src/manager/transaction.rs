//! Ties a lock, and the result of an idempotent call, to the application's PostgreSQL transaction.
//! `distlock::postgres` has the user documentation.

mod statement;

use tokio_postgres::Transaction;
use tokio_postgres::types::Type;

pub use self::statement::{Statement, hold_parameter, hold_statement};
#[cfg(feature = "idempotent")]
pub use self::statement::{save_parameter, save_statement};
use crate::LockError;
use crate::lease::Lease;
use crate::manager::explain;
pub use crate::manager::migration;

/// Holds on to the locks of `lease` until the transaction ends. Nobody else gets them before, even
/// if the lease is lost meanwhile.
///
/// Call this first in your transaction. If the lock isn't held any more, this fails, and so does
/// the transaction. If you roll back to a savepoint before this call, call it again.
///
/// # Errors
///
/// - [`LockError::Lost`] if the lock isn't held any more.
/// - [`LockError::InvalidOption`] if the lease is from another store than PostgreSQL.
/// - [`LockError::Store`] if the database doesn't answer, or isn't the one that keeps the locks. In
///   a transaction with a stricter isolation level than `READ COMMITTED`, also if its first query
///   came before the lock was acquired, or if somebody else has got the lock.
///
/// # Cancel safety
///
/// If the future is dropped, the transaction may hold on to the locks or not. Roll it back.
pub async fn hold(transaction: &Transaction<'_>, lease: &Lease) -> Result<(), LockError> {
    run(transaction, hold_statement(lease)?).await
}

/// Saves the result of an idempotent call when the transaction commits, and holds on to its locks
/// until then. So work and result are both there, or neither.
///
/// `result` is what the function then returns in its `Ok`.
///
/// # Errors
///
/// Those of [`hold`], [`LockError::Store`] if the key already has a result, and
/// [`LockError::InvalidOption`] if the call isn't [idempotent](crate::LockRequest::idempotent).
///
/// # Cancel safety
///
/// As for [`hold`].
#[cfg(feature = "idempotent")]
pub async fn save<T: serde::Serialize + Sync>(
    transaction: &Transaction<'_>,
    lease: &Lease,
    result: &T,
) -> Result<(), LockError> {
    run(transaction, save_statement(lease, result)?).await
}

/// Sends `statement` in `transaction`, and converts its error.
async fn run(transaction: &Transaction<'_>, statement: Statement) -> Result<(), LockError> {
    let Err(error) = transaction
        .query_typed(statement.sql(), &[(&statement.parameter(), Type::TEXT)])
        .await
    else {
        return Ok(());
    };

    // `distlock_hold` in `schema.sql` raises this SQLSTATE if the transaction doesn't see the lock.
    if error.code().is_some_and(|code| code.code() == "DL001") {
        return Err(statement.explain(error));
    }
    Err(statement.failed(explain(error, "the database of this transaction")))
}
