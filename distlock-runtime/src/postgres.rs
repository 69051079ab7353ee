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
//! # With `sqlx`, `diesel` and others
//!
//! Both are one SQL statement with one text parameter:
//!
//! | Statement | Parameter |
//! |---|---|
//! | `SELECT distlock_hold($1)` | [`hold_parameter`] |
//! | `SELECT distlock_save($1)` | [`save_parameter`] |
//!
//! Send them within the transaction. Outside of one, they would let go of the lock at once, and nobody would notice.
//!
//! With `sqlx`, that is `sqlx::query("SELECT distlock_hold($1)").bind(postgres::hold_parameter(&lease)).execute(&mut *transaction)`. If the
//! lock isn't held any more, the statement fails, and the transaction can't commit.
//!
//! If your tables of distlock are in a [schema](crate::LockManagerBuilder::schema) of their own, write its name before the function:
//! `SELECT billing.distlock_hold($1)`.

use serde_json::{Value, json};
use tokio_postgres::Transaction;

#[cfg(feature = "idempotent")]
use crate::call::saved_text;
use crate::error::invalid;
use crate::lease::Lease;
use crate::manager::explain;
pub use crate::manager::migration;
use crate::{LockError, LostReason};

/// Holds on to the locks of `lease` until the transaction ends. Nobody else gets them before, even if the lease is lost meanwhile.
///
/// Call this first in your transaction. If the lock isn't held any more, this fails, and so does the transaction. If you roll back to a
/// savepoint before this call, call it again.
///
/// # Errors
///
/// - [`LockError::Lost`] if the lock isn't held any more.
/// - [`LockError::Store`] if the database doesn't answer, or isn't the one that keeps the locks. In a transaction with a stricter isolation
///   level than `READ COMMITTED`, also if somebody else has got the lock.
///
/// # Cancel safety
///
/// If the future is dropped, the transaction may hold on to the locks or not. Roll it back.
pub async fn hold(transaction: &Transaction<'_>, lease: &Lease) -> Result<(), LockError> {
    lease.ensure_held()?;
    run(transaction, "distlock_hold", &hold_parameter(lease), lease).await
}

/// Returns the parameter for `SELECT distlock_hold($1)`. This does the same as [`hold`], with any other library.
pub fn hold_parameter(lease: &Lease) -> String {
    locks(lease).to_string()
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
    lease.ensure_held()?;
    run(transaction, "distlock_save", &save_parameter(lease, result)?, lease).await
}

/// Returns the parameter for `SELECT distlock_save($1)`. This does the same as [`save`], with any other library.
///
/// # Errors
///
/// [`LockError::InvalidOption`] if the call isn't [idempotent](crate::LockRequest::idempotent).
#[cfg(feature = "idempotent")]
pub fn save_parameter<T: serde::Serialize>(lease: &Lease, result: &T) -> Result<String, LockError> {
    let request = lease.request();
    let (Some(key), Some(keep)) = (request.result_key(), request.terms.idempotent) else {
        return Err(invalid("idempotent", "this call saves no result, because it doesn't have this option"));
    };
    let result = saved_text(result, lease);
    // The release has nothing to save then.
    lease.save_in_transaction();
    let keep = u64::try_from(keep.as_millis()).unwrap_or(u64::MAX);
    Ok(json!({ "locks": locks(lease), "key": key.as_str(), "result": result, "keep": keep }).to_string())
}

/// The locks that the transaction holds on to: pairs of key and token.
fn locks(lease: &Lease) -> Value {
    let mut locks = Vec::new();
    for root in lease.roots() {
        root.hold_in_transaction();
        locks.extend_from_slice(&root.acquisition().locks(root.request().terms.command_timeout));
    }
    // After the call, another one of this process may have its token.
    let is_held = lease.check().is_ok();
    locks.iter().map(|lock| json!([lock.key, if is_held { lock.token } else { "" }])).collect()
}

async fn run(transaction: &Transaction<'_>, function: &str, parameter: &str, lease: &Lease) -> Result<(), LockError> {
    let schema = lease.request().schema.as_deref().ok_or_else(|| {
        invalid("url", "the locks aren't in PostgreSQL, so no transaction can hold on to them; use a `postgres://` URL")
    })?;
    let sql = format!("SELECT \"{}\".{function}($1)", schema.replace('"', "\"\""));
    let text = tokio_postgres::types::Type::TEXT;
    let Err(error) = transaction.query_typed(&sql, &[(&parameter, text)]).await else { return Ok(()) };
    if error.code().is_some_and(|code| code.code() == "DL001") {
        for root in lease.roots() {
            root.lose(LostReason::Gone, 0);
        }
        return Err(lease.lost_error(LostReason::Gone));
    }
    let source = explain(error, "the database of this transaction");
    let operation = format!("hold on to lock `{}` in a transaction", lease.key());
    Err(LockError::Store { operation, attempts: 1, source })
}
