//! Locks and your own data in one PostgreSQL. Needs the Cargo feature `postgres`.
//!
//! A lock with a `ttl` has one gap: a process may stand still until its lock has expired, and then go on, while another process has the lock.
//! If the work is in the database that also keeps the locks, one statement closes this gap. [`hold`] holds on to the lock until your
//! transaction ends. Nobody else gets the lock before.
//!
//! ```no_run
//! use distlock::{LockError, distributed_lock, postgres};
//! use tokio_postgres::Client;
//! # #[derive(Debug)] enum OrderError { Lock(LockError), Database(tokio_postgres::Error) }
//! # impl From<LockError> for OrderError { fn from(error: LockError) -> Self { OrderError::Lock(error) } }
//! # impl From<tokio_postgres::Error> for OrderError { fn from(error: tokio_postgres::Error) -> Self { OrderError::Database(error) } }
//!
//! #[distributed_lock(key = "order:<id>", wait = "10s", idempotent = "24h", on_drop = finish, lease = lease)]
//! async fn pay(id: i64, mut database: Client) -> Result<String, OrderError> {
//!     let transaction = database.transaction().await?;
//!     postgres::hold(&transaction, &lease).await?;
//!     transaction.execute("UPDATE orders SET paid = true WHERE id = $1", &[&id]).await?;
//!     let receipt = format!("receipt for order {id}");
//!     postgres::save(&transaction, &lease, &receipt).await?;
//!     transaction.commit().await?;
//!     Ok(receipt)
//! }
//! ```
//!
//! [`save`] makes the result of an idempotent call a part of the transaction. So a crash leaves both the work and its result, or neither.
//!
//! For sqlx, use [`sqlx_hold!`] and [`sqlx_save!`]. For other libraries, send a [`Statement`].

mod sqlx;
mod statement;

use tokio_postgres::Transaction;
use tokio_postgres::types::Type;

pub use self::statement::{Statement, hold_parameter, hold_statement};
#[cfg(feature = "idempotent")]
pub use self::statement::{save_parameter, save_statement};
#[doc(inline)]
pub use crate::__sqlx_hold as sqlx_hold;
#[cfg(feature = "idempotent")]
#[doc(inline)]
pub use crate::__sqlx_save as sqlx_save;
use crate::LockError;
use crate::lease::Lease;
use crate::manager::explain;
pub use crate::manager::migration;

/// Holds on to the locks of `lease` until the transaction ends. Nobody else gets them before, even if the lease is lost meanwhile.
///
/// Call this first in your transaction. If the lock isn't held any more, this fails, and so does the transaction. If you roll back to a
/// savepoint before this call, call it again.
///
/// # Errors
///
/// - [`LockError::Lost`] if the lock isn't held any more.
/// - [`LockError::InvalidOption`] if the lease is from another store than PostgreSQL.
/// - [`LockError::Store`] if the database doesn't answer, or isn't the one that keeps the locks. In a transaction with a stricter isolation
///   level than `READ COMMITTED`, also if somebody else has got the lock.
///
/// # Cancel safety
///
/// If the future is dropped, the transaction may hold on to the locks or not. Roll it back.
pub async fn hold(transaction: &Transaction<'_>, lease: &Lease) -> Result<(), LockError> {
    run(transaction, hold_statement(lease)?).await
}

/// Saves the result of an idempotent call when the transaction commits, and holds on to its locks until then. So work and result are
/// both there, or neither.
///
/// `result` is what the function then returns in its `Ok`.
///
/// # Errors
///
/// Those of [`hold`], [`LockError::Store`] if the key already has a result, and [`LockError::InvalidOption`] if the call isn't
/// [idempotent](crate::LockRequest::idempotent).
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

async fn run(transaction: &Transaction<'_>, statement: Statement) -> Result<(), LockError> {
    let Err(error) = transaction.query_typed(statement.sql(), &[(&statement.parameter(), Type::TEXT)]).await else {
        return Ok(());
    };
    if error.code().is_some_and(|code| code.code() == "DL001") {
        return Err(statement.lost());
    }
    Err(statement.failed(explain(error, "the database of this transaction")))
}
