//! The partial index that `doubts` and `jobs` use to find their keys among the saved results.
//!
//! Everything works without this index, so it isn't part of `schema.sql`, and a failure to build it
//! never fails a migration.
//!
//! A plain `CREATE INDEX` blocks writes, so we use it only on small tables, and index larger ones
//! `CONCURRENTLY`. A concurrent build waits for all older snapshots, such as that of a running
//! backup, so it runs in the background on a dedicated connection.

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::timeout;
use tracing::{info, warn};

use crate::base::task;
use crate::builtin::Result;
use crate::builtin::postgres::connecting::connection::Connection;
use crate::builtin::postgres::connecting::limits::Limits;
use crate::builtin::postgres::pooling::pools::{Pools, Purpose};
use crate::builtin::postgres::queries::rows::{MaybeRow, column};
use crate::builtin::postgres::queries::{Query, TEXT, in_schema, quoted};
use crate::store::{Finding, StoreError};

const NAME: &str = "distlock_results_listed";

/// The index covers the keys that contain this string. `result_keys.sql` repeats the condition.
const INFIX: &str = "%distlock.";

/// A table up to this size can be scanned or indexed within milliseconds.
const SMALL_TABLE_BYTES: i64 = 1 << 20;

/// The timeout for each request that prepares to build the index.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for building the index, including any time spent waiting for a backup to finish.
const BUILD_TIMEOUT: Duration = Duration::from_hours(24);

/// How long `migrate` waits for the index to be built.
const MAX_WAIT: Duration = Duration::from_secs(3);

/// Replaces `MAX_WAIT` for a migration that the builder's `migrate` option started. The wait is
/// shorter because that migration runs on the watchdog and delays all calls.
const MAX_WAIT_AT_START: Duration = Duration::from_millis(100);

/// Returns whether the index is valid and covers all keys that end with `suffix`.
pub(crate) async fn covers(
    pools: &Arc<Pools>,
    schema: &str,
    suffix: &str,
    time: Duration,
) -> Result<bool> {
    Ok(suffix.contains(INFIX) && State::read(pools, schema, time).await?.is_valid)
}

/// Returns a warning for `doctor` if the table is large and has no valid index.
pub(crate) async fn diagnose(
    pools: &Arc<Pools>,
    schema: &str,
    time: Duration,
) -> Result<Option<Finding>> {
    let state = State::read(pools, schema, time).await?;
    Ok((state.is_large && !state.is_valid).then(|| {
        Finding::warning(
            "tables",
            format!(
                "the `{NAME}` index is missing or incomplete, so listing in-doubt keys and jobs \
                 is slow"
            ),
            "run `migrate` as the owner of the tables, connecting directly rather than through a \
             pooler",
        )
    }))
}

/// Returns SQL that creates the index if the table is no larger than `max_bytes` and no open
/// transaction has written to it. The SQL can be run inside a transaction.
pub(crate) fn create_if_small(schema: &str, max_bytes: i64) -> String {
    let [table, index] = names(schema);
    let [table_text, index_text] = [&table, &index].map(|name| quoted(name, '\''));
    let definition = definition(&table);

    // Check the number of rows too, because a partitioned table always reports a size of 0.
    format!(
        "-- This optional index speeds up `doubts` and `jobs`. If the table has results already, run
-- `distlock migrate`, which builds the index without blocking writes.
DO $$ BEGIN
    IF to_regclass({index_text}) IS NULL
        AND pg_relation_size({table_text}) <= {max_bytes}
        AND NOT EXISTS (SELECT FROM {table} OFFSET {max_bytes} / 32) THEN
        LOCK {table} IN SHARE ROW EXCLUSIVE MODE NOWAIT;
        CREATE INDEX IF NOT EXISTS {definition};
    END IF;
EXCEPTION WHEN lock_not_available OR insufficient_privilege THEN NULL;
END $$;"
    )
}

/// Builds the index if it is missing or invalid, provided that our user has permission.
pub(crate) async fn add(pools: &Arc<Pools>, schema: &str) {
    let connection = match prepare(pools, schema).await {
        Ok(Some(connection)) => connection,
        Ok(None) => return,
        Err(error) => return report(&error),
    };

    let schema = schema.to_owned();
    let built = task::spawn_with_output(&Handle::current(), async move {
        if let Err(error) = build(&connection, &schema).await {
            report(&error);
        }
    });

    // We don't need to wait for the whole build, because the server finishes the statement even if
    // this process exits.
    let wait = if task::is_watchdog() {
        MAX_WAIT_AT_START
    } else {
        MAX_WAIT
    };
    if timeout(wait, built).await.is_err() {
        info!(target: "distlock", index = NAME, "building a PostgreSQL index in the background");
    }
}

/// Creates the index immediately if the table is small. If this process needs to build the index
/// concurrently instead, returns a connection for the build.
async fn prepare(pools: &Arc<Pools>, schema: &str) -> Result<Option<Connection>> {
    let read = || State::read(pools, schema, TIMEOUT);
    let state = read().await?;
    if state.is_valid || !state.may_build {
        return Ok(None);
    }

    let create = Query {
        text: create_if_small(schema, SMALL_TABLE_BYTES).into(),
        ..Query::new("", schema, &[])
    };
    pools.query(Purpose::Other, &create, &[], TIMEOUT).await?;
    if read().await?.is_valid {
        return Ok(None);
    }

    let connection = pools.target.connect().await?;
    if !connection.is_direct() {
        return Err(StoreError::permanent(
            "the index can't be built through a connection pooler; run `migrate` once with a \
             direct connection to PostgreSQL",
        ));
    }

    // Take an advisory lock, so that only one process builds the index. The lock is released when
    // the session ends. Don't wait for it, because a waiting statement would hold a snapshot and
    // deadlock with the other process's build. After acquiring the lock, check the index again,
    // because the previous holder may have finished building it.
    let lock = "SELECT pg_try_advisory_lock(hashtext('distlock index'), hashtext($1))";
    let lock = Query::new(lock, schema, &[TEXT]);
    let locked = connection
        .ask(&lock, &[&schema], Limits::within(TIMEOUT))
        .await?;
    if column::<bool>(&locked)? != [true] || read().await?.is_valid {
        return Ok(None);
    }

    // Check that the server still accepts another connection. The build may take hours, so it must
    // not occupy the last available one.
    pools.target.connect().await?;
    Ok(Some(connection))
}

async fn build(connection: &Connection, schema: &str) -> Result<()> {
    let [table, index] = names(schema);
    for sql in [
        "SET statement_timeout = 0; SET lock_timeout = 0; SET max_parallel_maintenance_workers = 0",
        // Turn off the client connection check, which would cancel the build when this process
        // exits. The setting exists only in PostgreSQL 14 and later.
        "SELECT set_config('client_connection_check_interval', '0', false) \
         WHERE current_setting('client_connection_check_interval', true) IS NOT NULL",
        // Drop any invalid index that an interrupted build left behind.
        &format!("DROP INDEX CONCURRENTLY IF EXISTS {index}"),
        &format!("CREATE INDEX CONCURRENTLY {}", definition(&table)),
    ] {
        connection.run(sql, BUILD_TIMEOUT).await?;
    }
    Ok(())
}

fn report(error: &StoreError) {
    warn!(
        target: "distlock", %error, index = NAME,
        "failed to build an index; the `doubts` and `jobs` methods will scan all saved results \
         until you run `migrate` again"
    );
}

/// Returns the quoted names of the table and the index.
fn names(schema: &str) -> [String; 2] {
    ["distlock_results", NAME].map(|name| in_schema(&format!("public.{name}"), schema))
}

fn definition(table: &str) -> String {
    format!("{NAME} ON {table} (key) WHERE strpos(key, '{INFIX}') > 0")
}

/// The row of `index_state.sql`.
struct State {
    is_valid: bool,
    may_build: bool,
    is_large: bool,
}

impl State {
    async fn read(pools: &Arc<Pools>, schema: &str, time: Duration) -> Result<State> {
        let query = Query::new(
            include_str!("../sql/index_state.sql"),
            schema,
            &[TEXT, TEXT],
        );
        let [table, index] = names(schema);
        let rows = match pools
            .query(Purpose::Other, &query, &[&table, &index], time)
            .await
        {
            // Treat a rejected query as an empty result, because administrators may hide the system
            // catalogs.
            Err(error) if !error.is_transient() => Vec::new(),
            rows => rows?,
        };

        let row = MaybeRow(rows.first());
        Ok(State {
            is_valid: row.get("is_valid")? == Some(true),
            may_build: row.get("may_build")? == Some(true),
            is_large: row.get("bytes")? > Some(SMALL_TABLE_BYTES),
        })
    }
}
