//! The optional indexes.
//!
//! Everything works without these indexes, so they aren't part of `schema.sql`, and a failure to
//! build one never fails a migration.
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

/// A partial index on one of distlock's tables.
struct Index {
    name: &'static str,
    table: &'static str,
    /// The columns and the condition.
    definition: &'static str,
    /// The operation that is slow without the index, for messages.
    purpose: &'static str,
    /// `doctor` reports the index as missing only if its table is larger than this.
    needed_above_bytes: i64,
    /// The name of the advisory lock that a process holds while it builds the index.
    build_lock: &'static str,
}

/// Finds the keys of marks and jobs among the saved results.
const LISTED: Index = Index {
    name: "distlock_results_listed",
    table: "distlock_results",
    definition: "(key) WHERE strpos(key, '%distlock.') > 0",
    purpose: "listing in-doubt keys and jobs",
    needed_above_bytes: SMALL_TABLE_BYTES,
    build_lock: "distlock index",
};

/// Finds a key's waiters without reading its holders. Holders have no place, so they add no entries.
const QUEUED: Index = Index {
    name: "distlock_callers_queued",
    table: "distlock_callers",
    definition: "(key, least(mode, 0), place) WHERE place > 0",
    purpose: "using a lock that has many readers or permit holders",
    needed_above_bytes: 0,
    build_lock: "distlock queue index",
};

const INDEXES: [&Index; 2] = [&QUEUED, &LISTED];

/// [`LISTED`] covers the keys that contain this string. `result_keys.sql` repeats the condition.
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

/// Returns whether [`LISTED`] is valid and covers all keys that end with `suffix`.
pub(crate) async fn covers(
    pools: &Arc<Pools>,
    schema: &str,
    suffix: &str,
    time: Duration,
) -> Result<bool> {
    Ok(suffix.contains(INFIX) && LISTED.state(pools, schema, time).await?.is_valid)
}

/// Returns a warning for `doctor` about each index that is needed, but missing or invalid.
pub(crate) async fn diagnose(
    pools: &Arc<Pools>,
    schema: &str,
    time: Duration,
) -> Result<Vec<Finding>> {
    let mut findings = Vec::new();
    for index in INDEXES {
        let state = index.state(pools, schema, time).await?;
        if state.is_needed && !state.is_valid {
            let Index { name, purpose, .. } = index;
            findings.push(Finding::warning(
                "tables",
                format!("the `{name}` index is missing or incomplete, so {purpose} is slow"),
                "run `migrate` as the owner of the tables, connecting directly rather than \
                 through a pooler",
            ));
        }
    }
    Ok(findings)
}

/// Returns SQL that creates each index whose table is empty. The SQL can be run inside a
/// transaction.
pub(crate) fn create_if_empty(schema: &str) -> String {
    INDEXES
        .map(|index| index.create_if_small(schema, 0))
        .join("\n\n")
}

/// Builds the indexes that are missing or invalid, provided that our user has permission.
pub(crate) async fn add(pools: &Arc<Pools>, schema: &str) {
    for index in INDEXES {
        add_one(index, pools, schema).await;
    }
}

async fn add_one(index: &'static Index, pools: &Arc<Pools>, schema: &str) {
    let connection = match prepare(index, pools, schema).await {
        Ok(Some(connection)) => connection,
        Ok(None) => return,
        Err(error) => return report(index, &error),
    };

    let schema = schema.to_owned();
    let built = task::spawn_with_output(&Handle::current(), async move {
        if let Err(error) = build(index, &connection, &schema).await {
            report(index, &error);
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
        info!(target: "distlock", index = index.name, "building a PostgreSQL index in the background");
    }
}

/// Creates the index immediately if the table is small. If this process needs to build the index
/// concurrently instead, returns a connection for the build.
async fn prepare(index: &Index, pools: &Arc<Pools>, schema: &str) -> Result<Option<Connection>> {
    let read = || index.state(pools, schema, TIMEOUT);
    let state = read().await?;
    if state.is_valid || !state.may_build {
        return Ok(None);
    }

    let create = Query {
        text: index.create_if_small(schema, SMALL_TABLE_BYTES).into(),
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
    let lock = "SELECT pg_try_advisory_lock(hashtext($1), hashtext($2))";
    let lock = Query::new(lock, schema, &[TEXT, TEXT]);
    let locked = connection
        .ask(
            &lock,
            &[&index.build_lock, &schema],
            Limits::within(TIMEOUT),
        )
        .await?;
    if column::<bool>(&locked)? != [true] || read().await?.is_valid {
        return Ok(None);
    }

    // Check that the server still accepts another connection. The build may take hours, so it must
    // not occupy the last available one.
    pools.target.connect().await?;
    Ok(Some(connection))
}

async fn build(index: &Index, connection: &Connection, schema: &str) -> Result<()> {
    let [table, name] = index.names(schema);
    for sql in [
        "SET statement_timeout = 0; SET lock_timeout = 0; SET max_parallel_maintenance_workers = 0",
        // Turn off the client connection check, which would cancel the build when this process
        // exits. The setting exists only in PostgreSQL 14 and later.
        "SELECT set_config('client_connection_check_interval', '0', false) \
         WHERE current_setting('client_connection_check_interval', true) IS NOT NULL",
        // Drop any invalid index that an interrupted build left behind.
        &format!("DROP INDEX CONCURRENTLY IF EXISTS {name}"),
        &format!("CREATE INDEX CONCURRENTLY {}", index.on(&table)),
    ] {
        connection.run(sql, BUILD_TIMEOUT).await?;
    }
    Ok(())
}

fn report(index: &Index, error: &StoreError) {
    warn!(
        target: "distlock", %error, index = index.name,
        "failed to build an index; {} will be slow until you run `migrate` again", index.purpose
    );
}

/// The row of `index_state.sql`.
struct State {
    is_valid: bool,
    may_build: bool,
    is_needed: bool,
}

impl Index {
    /// Returns SQL that creates the index if the table is no larger than `max_bytes` and no open
    /// transaction has written to it.
    fn create_if_small(&self, schema: &str, max_bytes: i64) -> String {
        let [table, index] = self.names(schema);
        let [table_text, index_text] = [&table, &index].map(|name| quoted(name, '\''));
        let (definition, purpose) = (self.on(&table), self.purpose);

        // Check the number of rows too, because a partitioned table always reports a size of 0.
        format!(
            "-- This optional index speeds up {purpose}.
-- If the table has rows already, run `distlock migrate`, which builds the index without blocking writes.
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

    /// Returns the quoted names of the table and the index.
    fn names(&self, schema: &str) -> [String; 2] {
        [self.table, self.name].map(|name| in_schema(&format!("public.{name}"), schema))
    }

    /// Returns the part of `CREATE INDEX` that begins with the index's name.
    fn on(&self, table: &str) -> String {
        format!("{} ON {table} {}", self.name, self.definition)
    }

    async fn state(&self, pools: &Arc<Pools>, schema: &str, time: Duration) -> Result<State> {
        let query = Query::new(
            include_str!("../sql/index_state.sql"),
            schema,
            &[TEXT, TEXT],
        );
        let [table, index] = self.names(schema);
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
            is_needed: row.get("bytes")? > Some(self.needed_above_bytes),
        })
    }
}
