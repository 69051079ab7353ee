//! Cleaning, and the warnings about the place of the tables.

use distlock::postgres::migration;
use harness::eventually::eventually;
use harness::postgres::Database;
use tracing::Level;

use super::{client, locks};
use crate::events::{listen, seen_with};
use crate::fixture::builder;

/// Each table has 2,500 expired rows beside those that must stay.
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
        UNION ALL SELECT key FROM distlock_results UNION ALL SELECT key FROM distlock_callers) rows";
    eventually("the cleaning", async || {
        database.query(left).await[0][0].as_deref() == Some(expected)
    })
    .await;
}

/// Raises an error for each statement that deletes more than `most` rows.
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
async fn a_new_process_cleans_in_batches_and_waits_for_nobody() {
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
async fn a_statement_timeout_makes_the_batches_smaller() {
    let database = littered().await;
    limit_deletes(&database, 200, "query_canceled").await;
    let _locks = locks(&database.url()).await;
    until_left(&database, "held recent result shared shared").await;
}

#[tokio::test]
async fn a_round_ends_under_ascending_keys() {
    let database = Database::create().await;
    database.run(&migration("public")).await;
    // Each batch appends as many live rows as it has scanned. Only a pass that wraps around reaches
    // the first key.
    let rows = "CREATE SEQUENCE keys START 1000000;
        INSERT INTO distlock_locks (key, expires) SELECT nextval('keys'), 'infinity' FROM generate_series(1, 30000);
        CREATE FUNCTION append() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            INSERT INTO distlock_locks (key, expires) SELECT nextval('keys'), 'infinity' FROM generate_series(1, 1000);
            RETURN NULL; END $$;
        INSERT INTO distlock_locks (key) VALUES ('0')";
    database.run(rows).await;
    let trigger = "CREATE TRIGGER append AFTER DELETE ON distlock_locks EXECUTE FUNCTION append()";
    database.run(trigger).await;
    let _locks = builder(database.url()).build().await.unwrap();
    eventually("the cleaning", async || {
        let first = "SELECT FROM distlock_locks WHERE key = '0'";
        database.query(first).await.is_empty()
    })
    .await;
}

#[tokio::test]
async fn a_failed_cleaning_is_a_warning() {
    listen();
    let database = littered().await;
    limit_deletes(&database, 0, "disk_full").await;
    let _locks = locks(&database.url()).await;
    eventually("the warning", async || {
        seen_with(Level::WARN, "refused with disk_full")
            .concat()
            .contains("expired rows")
    })
    .await;
}

#[tokio::test]
async fn a_search_path_is_reported_and_moves_nothing() {
    listen();
    let database = Database::create().await;
    let url = format!("{}?options=-csearch_path%3Dtenant_one", database.url());
    builder(&url).schema("public").build().await.unwrap();
    assert!(seen_with(Level::WARN, "tenant_one").is_empty());
    locks(&url).await;
    assert!(
        matches!(&seen_with(Level::WARN, "tenant_one")[..], [only] if only.contains(".schema()"))
    );
    database.run("SELECT FROM public.distlock_locks").await;
}

#[tokio::test]
async fn results_that_public_roles_can_read_are_reported() {
    listen();
    let database = Database::create().await;
    database
        .run("CREATE ROLE anon; ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO anon")
        .await;
    database
        .run("CREATE SCHEMA served_api; GRANT USAGE ON SCHEMA served_api TO anon")
        .await;
    for (schema, warnings) in [("served_api", 1), ("not_served", 0)] {
        builder(database.url())
            .schema(schema)
            .build()
            .await
            .unwrap()
            .migrate()
            .await
            .unwrap();
        let seen = seen_with(Level::WARN, schema);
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
    listen();
    let database = Database::create().await;
    let locks = builder(database.url())
        .schema("volatile")
        .build()
        .await
        .unwrap();
    locks.migrate().await.unwrap();
    assert!(seen_with(Level::WARN, "volatile").is_empty());
    database
        .run("ALTER TABLE volatile.distlock_results SET UNLOGGED")
        .await;
    locks.migrate().await.unwrap();
    assert!(
        matches!(&seen_with(Level::WARN, "volatile")[..], [only] if only.contains("SET LOGGED"))
    );
}
