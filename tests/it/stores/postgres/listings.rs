//! Tests the index that `doubts` and `jobs` use, and how a migration adds it to a live database.

use distlock::postgres::migration;
use distlock::{LockError, LockManager};
use futures_util::TryStreamExt;
use futures_util::future::join_all;
use harness::eventually::{eventually, soon};
use harness::postgres::Database;

use super::pool::limited;
use super::{client, locks};
use crate::fixture::{LONG, builder};

const BUILDS: &str = "FROM pg_stat_progress_create_index
    WHERE datname = current_database() AND phase = 'waiting for old snapshots'";

/// Returns a database without the listing index. Its `distlock_results` table has 30,000 rows, of
/// which 1,500 are in-progress markers of at-most-once calls.
async fn unindexed() -> Database {
    let database = Database::create().await;
    database.run(&migration("public")).await;
    let rows = "DROP INDEX distlock_results_listed;
        INSERT INTO distlock_results SELECT n || CASE n % 20 WHEN 0 THEN '%distlock.mark' ELSE '' END, '', 'infinity'
        FROM generate_series(1, 30000) n";
    database.run(rows).await;
    database
}

async fn is_indexed(database: &Database) -> bool {
    let valid = "SELECT FROM pg_index WHERE indexrelid = to_regclass('distlock_results_listed') AND indisvalid";
    !database.query(valid).await.is_empty()
}

/// Lists the in-progress markers of all at-most-once calls, and returns how many pages that took.
async fn pages(locks: &LockManager) -> usize {
    let store = locks.store();
    let pages = store.list_results("", "%distlock.mark", LONG);
    let pages: Vec<_> = pages.try_collect().await.unwrap();
    assert_eq!(pages.concat().len(), 1_500);
    pages.len()
}

/// The test sets `client_connection_check_interval`, which normally makes the server cancel a
/// statement when its client disconnects. The index build must keep running anyway.
#[tokio::test]
async fn the_index_build_finishes_even_if_its_client_disconnects() {
    let database = unindexed().await;
    let backup = client(&database.url()).await;
    let snapshot = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT FROM distlock_results LIMIT 1";
    backup.batch_execute(snapshot).await.unwrap();

    let url = format!(
        "{}?options=-cclient_connection_check_interval%3D10",
        database.url()
    );
    let process = tokio::runtime::Runtime::new().unwrap();
    let migration = process.spawn(async move { locks(&url).await });
    drop(migration.await.unwrap());
    let builds = format!("SELECT {BUILDS}");
    eventually("the build", async || {
        !database.query(&builds).await.is_empty()
    })
    .await;
    process.shutdown_background();

    // Give the server plenty of time to notice the disconnect.
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    backup.batch_execute("COMMIT").await.unwrap();
    eventually("the index", async || is_indexed(&database).await).await;
}

#[tokio::test]
async fn lock_managers_keep_working_while_a_backup_delays_the_index_build() {
    let database = unindexed().await;
    let backup = client(&database.url()).await;
    let snapshot = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT FROM distlock_results LIMIT 1";
    backup.batch_execute(snapshot).await.unwrap();

    let start = async |_| builder(database.url()).migrate(true).build().await.unwrap();
    let replicas = soon("the starts", join_all((0..4).map(start))).await;
    let locks = &replicas[0];
    let builds = format!("SELECT {BUILDS}");
    eventually("the build", async || {
        database.query(&builds).await.len() == 1
    })
    .await;
    let payment = locks.lock("k").idempotent(LONG).name("work");
    payment.run(async { Ok::<_, LockError>(1) }).await.unwrap();
    assert!(pages(locks).await >= 30, "an invalid index doesn't count");

    // Interrupt the build, which leaves an invalid index that the next migration must replace.
    database
        .run(&format!("SELECT pg_terminate_backend(pid) {BUILDS}"))
        .await;
    let advisory = "SELECT FROM pg_locks JOIN pg_database d ON d.oid = database
        WHERE locktype = 'advisory' AND datname = current_database()";
    eventually("the build to end", async || {
        database.query(advisory).await.is_empty()
    })
    .await;
    soon("the migration", locks.migrate()).await.unwrap();
    backup.batch_execute("COMMIT").await.unwrap();
    eventually("the index", async || is_indexed(&database).await).await;
    assert_eq!(pages(locks).await, 2);

    // Close the sessions, because a session only reports its scan statistics when it ends.
    locks.shutdown(LONG).await;
    let used = "SELECT FROM pg_stat_user_indexes WHERE indexrelname = 'distlock_results_listed' AND idx_scan >= 2";
    eventually("scans of the index", async || {
        !database.query(used).await.is_empty()
    })
    .await;
}

#[tokio::test]
async fn a_migration_does_not_interfere_with_an_operators_index_build() {
    let database = unindexed().await;
    let (backup, operator) = (client(&database.url()).await, client(&database.url()).await);
    let snapshot = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT FROM distlock_results LIMIT 1";
    backup.batch_execute(snapshot).await.unwrap();

    let create = "CREATE INDEX CONCURRENTLY distlock_results_listed ON distlock_results (key)
        WHERE strpos(key, '%distlock.') > 0";
    let build = tokio::spawn(async move { operator.batch_execute(create).await });
    let builds = format!("SELECT {BUILDS}");
    eventually("the build", async || {
        !database.query(&builds).await.is_empty()
    })
    .await;

    let _migrated = locks(&database.url()).await;
    let drops = "SELECT FROM pg_stat_activity
        WHERE datname = current_database() AND query LIKE 'DROP INDEX CONCURRENTLY%'";
    assert_eq!(database.query(drops).await, [] as [Vec<Option<String>>; 0]);

    backup.batch_execute("COMMIT").await.unwrap();
    soon("the index", build).await.unwrap().unwrap();
    assert!(is_indexed(&database).await);
}

#[tokio::test]
async fn a_migration_succeeds_even_if_it_cannot_build_the_index() {
    let database = unindexed().await;
    database
        .run(&format!("BEGIN; {} COMMIT", migration("public")))
        .await;
    let not_the_owner = limited(&database, -1).await.0;
    for url in [&not_the_owner, &database.pooled_url()] {
        let locks = locks(url).await;
        assert!(pages(&locks).await >= 30);
        let findings = locks.store().diagnose(LONG).await;
        assert!(format!("{findings:?}").contains("distlock_results_listed"));
    }

    database.run("REVOKE SELECT ON pg_index FROM PUBLIC").await;
    pages(&builder(not_the_owner).build().await.unwrap()).await;
}

#[tokio::test]
async fn a_migration_behind_a_pooler_adds_the_index_if_the_table_is_small() {
    let database = Database::create().await;
    let locks = locks(&database.pooled_url()).await;
    let old = "DROP INDEX distlock_results_listed; INSERT INTO distlock_results VALUES ('k', '', 'infinity')";
    database.run(old).await;
    // Retry the migration, because the cleanup of expired rows may be using the table.
    eventually("the index", async || {
        locks.migrate().await.unwrap();
        is_indexed(&database).await
    })
    .await;
}
