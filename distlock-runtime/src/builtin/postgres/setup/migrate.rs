//! Creates and repairs the tables and functions. `catalog` works out which changes are needed.

use std::time::Duration;

use tokio_postgres::error::SqlState;
use tracing::warn;

use super::catalog::{Catalog, Functions, SCHEMA, VERSION, beyond_repair};
use super::{index, privacy};
use crate::builtin::Result;
use crate::builtin::postgres::errors::{db_error, has_code};
use crate::builtin::postgres::pooling::pools::{Pools, Purpose};
use crate::builtin::postgres::queries::{in_schema, quoted};
use crate::store::StoreError;
use crate::types::advice::Advice;

/// The timeout for each request in a migration. It allows time to wait for other migrations.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Starts the migration's transaction, and overrides the session's timeouts.
const BEGIN: &str = "BEGIN; SET LOCAL statement_timeout = '55s'; SET LOCAL lock_timeout = 0; \
                     SET LOCAL idle_in_transaction_session_timeout = '30s'";

/// Serializes migrations with an advisory lock, and then sets `lock_timeout`. The timeout is short
/// because renewals queue behind a repair that is waiting for a table lock.
///
/// This is sent after [`BEGIN`] as a separate request, because on PostgreSQL 12 a new
/// `statement_timeout` applies only from the next request on.
const LOCK: &str =
    "SELECT pg_advisory_xact_lock(hashtext('distlock')); SET LOCAL lock_timeout = '1500ms'";

/// Returns the SQL that creates distlock's tables and functions in `schema`.
///
/// Use this function if you manage your own migrations. The SQL is safe to run more than once, even
/// while locks are held.
///
/// [`LockManager::migrate`](crate::LockManager::migrate) creates the same tables and functions.
/// Both revoke the privileges of the roles `anon`, `authenticated` and `web_anon` on the tables, and
/// those of `PUBLIC` on new tables.
///
/// Two optional indexes speed up `doubts` and `jobs`, and locks with many readers or permit holders.
/// The returned SQL skips an index if its table already contains rows, because building an index
/// inside a transaction would block writes. Call `LockManager::migrate` to add the index in that
/// case.
#[must_use]
pub fn migration(schema: &str) -> String {
    let name = quoted(schema, '"');
    let text = quoted(schema, '\'');

    let create = format!(
        "DO $$ BEGIN
    IF NOT EXISTS (SELECT FROM pg_namespace WHERE nspname = {text}) THEN
        CREATE SCHEMA {name};
    END IF;
END $$;\n\n"
    );
    let create = if schema == "public" {
        String::new()
    } else {
        create
    };

    let tables = in_schema(SCHEMA, schema);
    let index = index::create_if_empty(schema);
    let revoke = privacy::revoke(schema);
    let version = format!("COMMENT ON TABLE {name}.distlock_locks IS 'distlock {VERSION}'");
    format!("{create}{tables}\n{index}\n\n{revoke};\n\n{version};\n")
}

/// Creates the missing objects, and replaces functions that differ. Needs no privileges if the
/// schema is up to date, or if its outdated functions still work.
pub(crate) async fn migrate(pools: &Pools, schema: &str) -> Result<()> {
    // Read the catalog with a short timeout first, so that a dead connection doesn't hold up the
    // calls that are waiting for this migration. If the read is merely slow, the attempt below
    // repeats it with the full timeout.
    let connection = pools.get(Purpose::Other).await?;
    let catalog = Catalog::read(&connection, schema, pools.target.connect_timeout).await;
    drop(connection);
    let repairs = catalog.and_then(|catalog| catalog.repairs(Functions::Replace));
    if repairs.is_ok_and(|repairs| repairs.is_empty()) {
        return Ok(());
    }

    let migrated = match attempt(pools, schema, Functions::Replace).await {
        // `CREATE OR REPLACE` can't change a function's result type or parameter names.
        Err(error) if has_code(&error, &SqlState::INVALID_FUNCTION_DEFINITION) => {
            attempt(pools, schema, Functions::Recreate).await
        }
        // The retry reads the catalog again, so it is safe even if the first attempt committed.
        Err(error) if error.is_interrupted() => attempt(pools, schema, Functions::Replace).await,
        migrated => migrated,
    };

    match migrated {
        Err(error)
            if has_code(&error, &SqlState::INSUFFICIENT_PRIVILEGE)
                && is_outdated(pools, schema).await? =>
        {
            let text = "distlock's SQL functions are outdated, so locks with many readers or \
                permit holders are slow; run `migrate` as the owner of the tables";
            warn!(target: "distlock", schema, "{text}");
            Ok(())
        }
        migrated => migrated.map_err(explain),
    }
}

/// Returns whether the schema has outdated functions that still work, and no other fault.
async fn is_outdated(pools: &Pools, schema: &str) -> Result<bool> {
    let connection = pools.get(Purpose::Other).await?;
    let catalog = Catalog::read(&connection, schema, TIMEOUT).await;
    Ok(
        catalog
            .is_ok_and(|catalog| catalog.is_usable() && matches!(catalog.is_intact(), Ok(false))),
    )
}

/// Applies all repairs in one transaction.
async fn attempt(pools: &Pools, schema: &str, functions: Functions) -> Result<()> {
    let mut connection = pools.get(Purpose::Other).await?;
    if Catalog::read(&connection, schema, TIMEOUT)
        .await?
        .repairs(Functions::Replace)?
        .is_empty()
    {
        return Ok(());
    }

    // Read the catalog again under a lock, because several processes may be migrating at the same
    // time, and one of them may run a newer version of distlock.
    connection.is_in_transaction = true;
    connection.run(BEGIN, TIMEOUT).await?;
    connection.run(LOCK, TIMEOUT).await?;

    let catalog = Catalog::read(&connection, schema, TIMEOUT).await?;
    let create = if catalog.has_schema() {
        String::new()
    } else {
        format!("CREATE SCHEMA {};", quoted(schema, '"'))
    };
    let repairs = in_schema(&catalog.repairs(functions)?.join(";\n"), schema);
    let index = index::create_if_empty(schema);

    connection
        .run(&format!("{create} {repairs};\n{index} COMMIT"), TIMEOUT)
        .await?;
    connection.is_in_transaction = false;
    Ok(())
}

/// Replaces the advice in an error. The usual advice is for lock calls, and would mislead here.
fn explain(error: StoreError) -> StoreError {
    let Some(reply) = db_error(&error) else {
        return error;
    };

    let message = reply.message();
    match *reply.code() {
        SqlState::INSUFFICIENT_PRIVILEGE => StoreError::permanent(format!(
            "{message}; to run `migrate`, the database user must own distlock's tables and \
             functions, and needs CREATE on the schema (or on the database, if the schema is \
             new). Grant these privileges, choose another schema with {} (any saved results stay \
             behind), or have the owner run the SQL from `distlock::postgres::migration`",
            Advice::Schema
        )),
        SqlState::LOCK_NOT_AVAILABLE => StoreError::transient(format!(
            "{message}; an open transaction is using a table that needs repair, so try again \
             after the transaction finishes"
        )),
        SqlState::NOT_NULL_VIOLATION | SqlState::UNIQUE_VIOLATION | SqlState::WRONG_OBJECT_TYPE => {
            beyond_repair(message)
        }
        _ => error,
    }
}

#[cfg(test)]
mod tests {
    use crc::{CRC_32_ISO_HDLC, Crc};

    use super::{SCHEMA, VERSION};

    #[test]
    fn changing_the_schema_requires_a_new_version() {
        let checksum = Crc::<u32>::new(&CRC_32_ISO_HDLC).checksum(SCHEMA.as_bytes());
        assert_eq!(
            (VERSION, checksum),
            (3, 0x70d3_d733),
            "raise `VERSION` once it was released, and write both numbers here"
        );
    }
}
