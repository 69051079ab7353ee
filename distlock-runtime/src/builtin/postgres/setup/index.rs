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

/// The index has the keys that contain this text. `result_keys.sql` repeats the condition.
const INFIX: &str = "%distlock.";

/// The size up to which a table is scanned or indexed within milliseconds.
const SMALL_TABLE_BYTES: i64 = 1 << 20;

/// The timeout of each request before the build.
const TIMEOUT: Duration = Duration::from_secs(10);

/// How long the build may take, with its wait for a backup.
const BUILD_TIMEOUT: Duration = Duration::from_secs(86_400);

/// How long `migrate` waits for the build.
const MAX_WAIT: Duration = Duration::from_secs(3);

/// How long the builder's `migrate` waits for the build. This is shorter because that migration
/// runs on the watchdog and delays all calls.
const MAX_WAIT_AT_START: Duration = Duration::from_millis(100);

/// Returns whether a valid index has all keys that end with `suffix`.
pub(crate) async fn covers(
    pools: &Arc<Pools>,
    schema: &str,
    suffix: &str,
    time: Duration,
) -> Result<bool> {
    Ok(suffix.contains(INFIX) && State::read(pools, schema, time).await?.is_valid)
}

/// Returns the advice of `doctor` if a large table lacks the index.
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

/// Returns SQL that creates the index if the table has at most `max_bytes`, and no open transaction
/// has written to it. The SQL may run inside a transaction.
pub(crate) fn create_if_small(schema: &str, max_bytes: i64) -> String {
    let [table, index] = names(schema);
    let [table_text, index_text] = [&table, &index].map(|name| quoted(name, '\''));
    let definition = definition(&table);

    // A partitioned table has the size 0, so the rows are counted, too.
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

/// Builds the index if it is missing or invalid, and our user may do so.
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

    // If this process exits, the server still finishes the statement.
    let wait = if task::is_watchdog() {
        MAX_WAIT_AT_START
    } else {
        MAX_WAIT
    };
    if timeout(wait, built).await.is_err() {
        info!(target: "distlock", index = NAME, "building a PostgreSQL index in the background");
    }
}

/// Indexes a small table at once. Returns a connection if this process has to build concurrently.
async fn prepare(pools: &Arc<Pools>, schema: &str) -> Result<Option<Connection>> {
    let read = || State::read(pools, schema, TIMEOUT);
    let state = read().await?;
    if state.is_valid || !state.may_build {
        return Ok(None);
    }

    let create = create_if_small(schema, SMALL_TABLE_BYTES);
    pools
        .get(Purpose::Other)
        .await?
        .run(&create, TIMEOUT)
        .await?;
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

    // Don't wait for this lock. A waiting statement would hold a snapshot, and deadlock with the
    // build. The lock is released when the session ends, and its previous holder may have finished
    // the index.
    let lock = "SELECT pg_try_advisory_lock(hashtext('distlock index'), hashtext($1))";
    let lock = Query::new(lock, schema, &[TEXT]);
    let locked = connection
        .ask(&lock, &[&schema], Limits::within(TIMEOUT))
        .await?;
    if column::<bool>(&locked)? != [true] || read().await?.is_valid {
        return Ok(None);
    }

    // The build may keep its connection for hours, so that must not be the server's last one.
    pools.target.connect().await?;
    Ok(Some(connection))
}

async fn build(connection: &Connection, schema: &str) -> Result<()> {
    let [table, index] = names(schema);
    for sql in [
        "SET statement_timeout = 0; SET lock_timeout = 0; SET max_parallel_maintenance_workers = 0",
        // This check would cancel the build when the process exits. It is new in PostgreSQL 14.
        "SELECT set_config('client_connection_check_interval', '0', false) \
         WHERE current_setting('client_connection_check_interval', true) IS NOT NULL",
        // An interrupted build leaves an invalid index.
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
            // Administrators may hide the system catalogs.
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
