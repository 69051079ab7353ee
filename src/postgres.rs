//! Locks and your own data in one PostgreSQL. Needs the Cargo feature `postgres`.
//!
//! A lock with a `ttl` has one gap: a process may be paused until its lock has expired, and then go
//! on, while another process has the lock. If the work is in the database that also keeps the
//! locks, one statement closes this gap. [`hold`] holds on to the lock until your transaction ends.
//! Nobody else gets the lock before then.
//!
//! ```no_run
//! use distlock::{LockError, distributed_lock, postgres};
//! use tokio_postgres::Client;
//! # #[derive(Debug)] enum OrderError { Lock(LockError), Database(tokio_postgres::Error) }
//! # impl From<LockError> for OrderError {
//! #     fn from(error: LockError) -> Self { OrderError::Lock(error) }
//! # }
//! # impl From<tokio_postgres::Error> for OrderError {
//! #     fn from(error: tokio_postgres::Error) -> Self { OrderError::Database(error) }
//! # }
//!
//! #[distributed_lock(
//!     key = "order:<id>",
//!     ttl = "5s",
//!     wait = "10s",
//!     idempotent = "24h",
//!     on_drop = finish,
//!     lease = lease,
//! )]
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
//! [`save`] makes the result of an idempotent call a part of the transaction. So a crash leaves
//! both the work and its result, or neither. With `at_most_once`, distlock looks for the commit for
//! up to 10 minutes, and deletes the mark once it sees the result. Otherwise the mark stays, and
//! the key is in doubt whenever it has no result.
//!
//! For sqlx, use [`sqlx_hold!`] and [`sqlx_save!`]. They are macros, so that they use your own
//! version of sqlx. For other libraries, send a [`Statement`].
//!
//! # What distlock does on the server
//!
//! `connect` refuses a user who may insert a lock and lacks another right on the tables.
//!
//! distlock's statements run with `enable_seqscan` and `jit` off, so that their plans stay quick
//! when a table grows. Each has a `statement_timeout` and a `lock_timeout`, so it ends on the
//! server before distlock gives up on it. Calls that wait for row locks share one connection, and
//! one connection is reserved for renewals. The server ends a transaction of distlock whose client
//! is silent between statements or doesn't read for 5 s. If a client vanishes in the middle of a
//! request, TCP keepalives end its session after about 20 s. Waiters poll behind a pooler, but not
//! behind NAT or a TCP proxy.
//!
//! No timeout ends a commit that waits for a synchronous standby. So distlock terminates its own
//! stuck backend when it reconnects, except behind a pooler. It never terminates one that saves a
//! result, because others would see the result before the standby has it.
//!
//! [`hold`] and [`save`] call the SQL functions `distlock_hold` and `distlock_save`.

pub use distlock_runtime::postgres::*;

#[doc(inline)]
pub use crate::__sqlx_hold as sqlx_hold;
#[cfg(feature = "idempotent")]
#[doc(inline)]
pub use crate::__sqlx_save as sqlx_save;

/// Does what [`hold`](crate::postgres::hold) does, in a transaction of sqlx 0.8 or 0.9:
/// `sqlx_hold!(&mut transaction, &lease).await?`.
///
/// It takes a `&mut sqlx::Transaction<'_, Postgres>` and a `&Lease`. A pool or a bare connection
/// would protect nothing, and doesn't compile.
///
/// # Errors
///
/// The same as for [`hold`](crate::postgres::hold).
///
/// # Cancel safety
///
/// If the future is dropped, the transaction may hold on to the locks or not. Roll it back.
///
/// # Examples
///
/// sqlx 0.8.4 to 0.9.0 leave a transaction open if `begin()` is dropped. So this function goes on
/// after a lost lock, which `hold` makes safe.
///
/// ```
/// use distlock::{distributed_lock, postgres};
///
/// #[distributed_lock(key = "order:<id>", on_drop = finish, on_lost = finish, lease = lease)]
/// async fn ship(
///     database: sqlx::PgPool,
///     id: i64,
/// ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
///     let mut transaction = database.begin().await?;
///     postgres::sqlx_hold!(&mut transaction, &lease).await?;
///     sqlx::query("UPDATE orders SET shipped = true WHERE id = $1")
///         .bind(id)
///         .execute(&mut *transaction)
///         .await?;
///     Ok(transaction.commit().await?)
/// }
/// ```
///
/// A pool doesn't compile:
///
/// ```rust,compile_fail,E0308
/// async fn pay(mut database: sqlx::PgPool, lease: distlock::Lease) {
///     distlock::postgres::sqlx_hold!(&mut database, &lease).await;
/// }
/// ```
#[doc(hidden)]
#[macro_export]
macro_rules! __sqlx_hold {
    ($transaction:expr, $lease:expr $(,)?) => {
        $crate::__sqlx_execute!($transaction, $crate::postgres::hold_statement($lease))
    };
}

/// Does what [`save`](crate::postgres::save) does, in a transaction of sqlx 0.8 or 0.9:
/// `sqlx_save!(&mut transaction, &lease, &receipt).await?`.
///
/// # Errors
///
/// The same as for [`save`](crate::postgres::save).
///
/// # Cancel safety
///
/// As for [`sqlx_hold!`](crate::postgres::sqlx_hold).
///
/// # Examples
///
/// A connection outside of a transaction doesn't compile:
///
/// ```rust,compile_fail,E0308
/// async fn pay(connection: &mut sqlx::PgConnection, lease: distlock::Lease) {
///     distlock::postgres::sqlx_save!(connection, &lease, &"receipt").await;
/// }
/// ```
#[cfg(feature = "idempotent")]
#[doc(hidden)]
#[macro_export]
macro_rules! __sqlx_save {
    ($transaction:expr, $lease:expr, $result:expr $(,)?) => {
        $crate::__sqlx_execute!(
            $transaction,
            $crate::postgres::save_statement($lease, $result)
        )
    };
}

/// Executes a `Statement` in a transaction of sqlx. `sqlx_hold!` and `sqlx_save!` expand to this.
#[doc(hidden)]
#[macro_export]
macro_rules! __sqlx_execute {
    ($transaction:expr, $statement:expr) => {
        // A function call coerces its arguments, and keeps their temporaries until the `.await`.
        ({
            async fn execute(
                transaction: &mut ::sqlx::Transaction<'_, ::sqlx::Postgres>,
                prepared: ::core::result::Result<$crate::postgres::Statement, $crate::LockError>,
            ) -> ::core::result::Result<(), $crate::LockError> {
                let statement = prepared?;

                // Don't cache the statement: behind a pooler, the next transaction may run on
                // another connection.
                let query = ::sqlx::query(statement.sql())
                    .bind(statement.parameter())
                    .persistent(false);
                query
                    .execute(&mut **transaction)
                    .await
                    .map(|_| ())
                    .map_err(|error| statement.explain(error))
            }
            execute
        })($transaction, $statement)
    };
}
