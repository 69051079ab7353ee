//! `hold` and `save` for sqlx. They are macros, so that they use the application's own version of it.

/// Does what [`hold`](crate::postgres::hold) does, in a transaction of sqlx 0.8 or 0.9: `sqlx_hold!(&mut transaction, &lease).await?`.
///
/// It takes a `&mut sqlx::Transaction<'_, Postgres>` and a `&Lease`. A pool or a bare connection would protect nothing, and doesn't compile.
///
/// # Errors
///
/// Those of [`hold`](crate::postgres::hold).
///
/// # Cancel safety
///
/// If the future is dropped, the transaction may hold on to the locks or not. Roll it back.
#[doc(hidden)]
#[macro_export]
macro_rules! __sqlx_hold {
    ($transaction:expr, $lease:expr $(,)?) => {
        $crate::__sqlx_execute!($transaction, $crate::postgres::hold_statement($lease))
    };
}

/// Does what [`save`](crate::postgres::save) does, in a transaction of sqlx 0.8 or 0.9: `sqlx_save!(&mut transaction, &lease, &receipt).await?`.
///
/// # Errors
///
/// Those of [`save`](crate::postgres::save).
///
/// # Cancel safety
///
/// As for [`sqlx_hold!`](crate::postgres::sqlx_hold).
#[cfg(feature = "idempotent")]
#[doc(hidden)]
#[macro_export]
macro_rules! __sqlx_save {
    ($transaction:expr, $lease:expr, $result:expr $(,)?) => {
        $crate::__sqlx_execute!($transaction, $crate::postgres::save_statement($lease, $result))
    };
}

#[doc(hidden)]
#[macro_export]
macro_rules! __sqlx_execute {
    ($transaction:expr, $statement:expr) => {
        // As a call, this coerces its arguments, and keeps their temporaries until the `.await`.
        ({
            async fn execute(
                transaction: &mut ::sqlx::Transaction<'_, ::sqlx::Postgres>,
                prepared: ::core::result::Result<$crate::postgres::Statement, $crate::LockError>,
            ) -> ::core::result::Result<(), $crate::LockError> {
                let statement = prepared?;
                // A pooler may know no prepared statement of an earlier transaction.
                let query = ::sqlx::query(statement.sql()).bind(statement.parameter()).persistent(false);
                query.execute(&mut **transaction).await.map(|_| ()).map_err(|error| statement.explain(error))
            }
            execute
        })($transaction, $statement)
    };
}
