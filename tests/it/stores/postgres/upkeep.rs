//! Tests the cleanup of expired rows, and the warnings about where the tables are stored.

use distlock::postgres::migration;
use futures_util::future::join_all;
use harness::eventually::eventually;
use harness::postgres::Database;
use tracing::Level;

use super::{client, locks};
use crate::events::{capture_logs, logs_containing};
use crate::fixture::{LONG, builder};

/// Returns a database in which each table has 2,500 expired rows, plus a few rows that the cleanup
/// must keep.
async fn littered() -> Database {
    let database = Database::create().await;
    database.run(&migration("public")).await;
    let rows = "INSERT INTO distlock_locks (key) SELECT generate_series(1, 2500);
        INSERT INTO distlock_results SELECT key, '', now() - key::int % 2 * interval '1 h' FROM distlock_locks;
        INSERT INTO distlock_callers SELECT 'queue', key, '', 0, 'waits', 0, now() FROM distlock_locks;
        INSERT INTO distlock_locks (key, expires, fence) VALUES ('held', 'infinity', 0), ('recent', '-infinity', distlock_fence(0)), ('shared', '-infinity', 0);
        INSERT INTO distlock_results VALUES ('result', '', 'infinity');
        INSERT INTO distlock_callers VALUES ('shared', '', '', -1, 'holds', 0, 'infinity')";
    database.run(rows).await;
    database
}

async fn until_left(database: &Database, expected: &str) {
    let left = "SELECT string_agg(key, ' ' ORDER BY key) FROM (SELECT key FROM distlock_locks
        UNION ALL SELECT key FROM distlock_results UNION ALL SELECT key FROM distlock_callers WHERE state <> 'sweeps') rows";
    eventually("the cleaning", async || {
        database.query(left).await[0][0].as_deref() == Some(expected)
    })
    .await;
}

/// Adds triggers that raise the error `code` for each statement that deletes more than `most` rows.
async fn limit_deletes(database: &Database, most: u32, code: &str) {
    let trigger = format!(
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            IF count(*) > {most} FROM gone THEN RAISE 'refused with {code}' USING ERRCODE = '{code}'; END IF; RETURN NULL; END $$"
    );
    database.run(&trigger).await;
    for table in ["locks", "callers", "results"] {
        database.run(&format!("CREATE TRIGGER refuse AFTER DELETE ON distlock_{table} REFERENCING OLD TABLE AS gone EXECUTE FUNCTION refuse()")).await;
    }
}

#[tokio::test]
async fn a_new_process_cleans_up_in_batches_and_skips_locked_rows() {
    let database = littered().await;
    limit_deletes(&database, 1_000, "raise_exception").await;
    let other = client(&database.url()).await;
    other
        .batch_execute(
            "BEGIN; SELECT FROM distlock_locks JOIN distlock_results USING (key) WHERE key = '7' FOR KEY SHARE",
        )
        .await
        .unwrap();
    let _locks = builder(database.pooled_url()).build().await.unwrap();
    until_left(&database, "7 7 held recent result shared shared").await;
}

#[tokio::test]
async fn the_cleanup_uses_smaller_batches_after_a_statement_timeout() {
    let database = littered().await;
    limit_deletes(&database, 200, "query_canceled").await;
    let _locks = locks(&database.url()).await;
    until_left(&database, "held recent result shared shared").await;
}

#[tokio::test]
async fn a_sweep_finishes_even_while_new_keys_keep_being_added() {
    let database = Database::create().await;
    database.run(&migration("public")).await;
    // After each cleanup batch, this trigger appends as many live rows as the batch scanned.
    let rows = "CREATE SEQUENCE keys START 1000000;
        INSERT INTO distlock_locks (key, expires) SELECT nextval('keys'), 'infinity' FROM generate_series(1, 3000);
        CREATE FUNCTION append() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            INSERT INTO distlock_locks (key, expires) SELECT nextval('keys'), 'infinity' FROM generate_series(1, 1000);
            RETURN NULL; END $$;
        INSERT INTO distlock_locks (key) VALUES ('0');
        ANALYZE distlock_locks";
    database.run(rows).await;
    let trigger = "CREATE TRIGGER append AFTER DELETE ON distlock_locks EXECUTE FUNCTION append()";
    database.run(trigger).await;
    let _locks = builder(database.url()).build().await.unwrap();
    eventually("the cleaning", async || {
        let first = "SELECT FROM distlock_locks WHERE key = '0'";
        database.query(first).await.is_empty() && is_swept(&database).await
    })
    .await;
}

async fn is_swept(database: &Database) -> bool {
    let finished = "SELECT FROM distlock_callers WHERE state = 'sweeps' AND owner = ''
        AND expires BETWEEN now() - interval '10 min' AND clock_timestamp()";
    database.query(finished).await.len() == 3
}

/// Returns a database with 5,500 held locks. We run `ANALYZE`, because otherwise the planner would
/// assume that the table is small, and would sort the whole table for each batch.
async fn with_live_locks() -> Database {
    let database = Database::create().await;
    database.run(&migration("public")).await;
    let rows = "INSERT INTO distlock_locks (key, expires) SELECT generate_series(1, 5500), 'infinity'; ANALYZE distlock_locks";
    database.run(rows).await;
    database
}

#[tokio::test]
async fn many_processes_share_a_sweep_instead_of_each_reading_every_row() {
    let database = with_live_locks().await;
    let start = async |_| builder(database.url()).build().await.unwrap();
    for _ in 0..2 {
        let fleet = join_all((0..6).map(start)).await;
        eventually("the sweep", async || is_swept(&database).await).await;
        join_all(fleet.iter().map(|locks| locks.shutdown(LONG))).await;
    }

    // Wait for the sessions to end, because a session only reports its read statistics when it
    // ends.
    let sessions = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND application_name = 'distlock'";
    eventually("the sessions to end", async || {
        database.query(sessions).await.is_empty()
    })
    .await;
    let read = async || {
        let sql = "SELECT idx_tup_read FROM pg_stat_user_indexes WHERE relname = 'distlock_locks'";
        database.query(sql).await[0][0]
            .as_ref()
            .unwrap()
            .parse::<u32>()
            .unwrap()
    };
    eventually("the counts", async || read().await >= 5_500).await;
    let read = read().await;
    assert!(read < 11_000, "{read} rows were read");
}

#[tokio::test]
async fn several_short_lived_processes_together_complete_one_sweep() {
    let database = with_live_locks().await;
    // Shift the stored times to simulate three cases: the first sweep, the next periodic sweep, and
    // a sweep after the server's clock was set back.
    for shift in ["0 s", "-11 min", "1 day"] {
        let change = format!(
            "INSERT INTO distlock_locks (key) VALUES ('old');
            UPDATE distlock_callers SET expires = expires + interval '{shift}'"
        );
        database.run(&change).await;
        eventually("the sweep", async || {
            let locks = builder(database.pooled_url()).build().await.unwrap();
            locks.shutdown(LONG).await;
            is_swept(&database).await
        })
        .await;
        let old = "SELECT FROM distlock_locks WHERE key = 'old'";
        assert!(database.query(old).await.is_empty(), "{shift}");
    }
}

#[tokio::test]
async fn a_sweep_continues_after_the_sweeping_process_dies() {
    let database = littered().await;
    database
        .run("INSERT INTO distlock_callers VALUES ('', 'locks', '', 0, 'sweeps', 0, '-infinity')")
        .await;
    let sweeper = client(&database.url()).await;
    let batch = "BEGIN; UPDATE distlock_callers SET expires = now() WHERE key = ''";
    sweeper.batch_execute(batch).await.unwrap();

    let _locks = builder(database.url()).build().await.unwrap();
    eventually("the other tables", async || {
        database.query("SELECT FROM distlock_results").await.len() == 1
    })
    .await;
    drop(sweeper);
    until_left(&database, "held recent result shared shared").await;
}

#[tokio::test]
async fn a_failed_cleanup_logs_a_warning() {
    capture_logs();
    let database = littered().await;
    limit_deletes(&database, 0, "disk_full").await;
    let _locks = locks(&database.url()).await;
    eventually("the warning", async || {
        logs_containing(Level::WARN, "refused with disk_full")
            .concat()
            .contains("expired rows")
    })
    .await;
}

#[tokio::test]
async fn missing_tables_log_one_warning_unless_migration_is_enabled() {
    capture_logs();
    let database = Database::create().await;
    for (schema, migrates, warnings) in [("migrated_late", false, 1), ("migrated_early", true, 0)] {
        let builder = builder(database.url()).schema(schema).migrate(migrates);
        builder.build().await.unwrap().migrate().await.unwrap();

        let seen = logs_containing(Level::WARN, schema);
        assert!(
            seen.len() == warnings && seen.iter().all(|line| line.contains(".migrate(true)")),
            "{seen:?}"
        );
    }
}

#[tokio::test]
async fn publicly_readable_results_are_reported() {
    capture_logs();
    let database = Database::create().await;
    database
        .run("CREATE ROLE anon; CREATE SCHEMA served_api; GRANT USAGE ON SCHEMA served_api TO anon")
        .await;
    for (schema, warnings) in [("served_api", 1), ("not_served", 0)] {
        database.run(&migration(schema)).await;
        let grant = format!("GRANT SELECT ON {schema}.distlock_results TO anon");
        database.run(&grant).await;

        builder(database.url())
            .schema(schema)
            .build()
            .await
            .unwrap();
        let seen = logs_containing(Level::WARN, schema);
        assert!(
            seen.len() == warnings
                && seen
                    .iter()
                    .all(|line| line.contains("anon") && line.contains(".schema()")),
            "{seen:?}"
        );
    }
}

#[tokio::test]
async fn an_unlogged_table_is_reported() {
    capture_logs();
    let database = Database::create().await;
    let locks = builder(database.url())
        .schema("volatile")
        .migrate(true)
        .build()
        .await
        .unwrap();
    assert_eq!(logs_containing(Level::WARN, "volatile"), [""; 0]);
    database
        .run("ALTER TABLE volatile.distlock_results SET UNLOGGED")
        .await;
    locks.migrate().await.unwrap();
    assert!(
        matches!(&logs_containing(Level::WARN, "volatile")[..], [only] if only.contains("SET LOGGED"))
    );
}
