//! Tests the guide's recipes for migrating from an advisory lock and from a cron crate.

use std::time::{SystemTime, UNIX_EPOCH};

use distlock::JobOutcome;
use existing_service::recipes::{import, refresh, report};
use existing_service::shop::Shop;
use harness::eventually::eventually;
use harness::postgres::Database;
use harness::server::Server;
use sqlx::PgPool;

use crate::{BARE, LONG, connect};

/// Every code block in the guide must also exist in this package, because it would otherwise never
/// be compiled or run.
#[test]
fn every_code_block_in_the_guide_matches_the_example_source_code() {
    let trimmed = |code: &str| code.lines().map(str::trim).collect::<Vec<_>>().join("\n");
    let sources = [
        include_str!("../../../examples/existing_service/src/after.rs"),
        include_str!("../../../examples/existing_service/src/error.rs"),
        include_str!("../../../examples/existing_service/src/main.rs"),
        include_str!("../../../examples/existing_service/src/recipes.rs"),
    ];
    let sources = trimmed(&sources.concat());
    let shutdown = include_str!("../../../docs/recipes/graceful-shutdown.md");
    let setup = include_str!("../../../docs/recipes/setup.md");
    let guide = [
        include_str!("../../../docs/start/existing-service.md"),
        section(shutdown, "actix-web"),
        section(setup, "Third-party error types"),
    ]
    .concat();
    let blocks: Vec<_> = guide.split("```rust\n").skip(1).collect();
    assert_ne!(blocks, [""; 0]);
    for block in blocks {
        let (code, _) = block.split_once("```").unwrap();
        for item in code.split("\n\n") {
            assert!(sources.contains(&trimmed(item)), "not in `src`:\n{item}");
        }
    }
}

fn section<'a>(page: &'a str, heading: &str) -> &'a str {
    let mut sections = page.split("\n## ");
    sections
        .find_map(|text| text.strip_prefix(heading))
        .unwrap()
}

#[tokio::test]
async fn holding_both_locks_during_a_migration_blocks_old_and_new_versions_of_the_service() {
    let database = Database::create().await;
    database.run("CREATE TABLE imports (tenant bigint)").await;
    let locks = connect(&database.url()).await;
    locks.migrate().await.unwrap();
    let pool = PgPool::connect(&database.url()).await.unwrap();
    let count = async |rows: &str| database.query(&format!("SELECT FROM {rows}")).await.len();
    let advisory = "pg_locks WHERE locktype = 'advisory' AND objid = 7 \
                    AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";

    // The test's own database session plays the role of the old version of the service.
    database.run("SELECT pg_advisory_lock(7)").await;
    let importing = tokio::spawn(locks.scope(import(pool.clone(), 7)));
    eventually("the wait for the old replica", async || {
        count(&format!("{advisory} AND NOT granted")).await == 1
    })
    .await;
    assert_eq!(count("imports").await, 0);

    // Block the import, so that it keeps holding both locks. The test then tries to acquire the
    // advisory lock as the old version of the service would, and the distlock lock as the next
    // version would.
    let mut blocker = pool.begin().await.unwrap();
    let block = sqlx::query("LOCK TABLE imports");
    block.execute(&mut *blocker).await.unwrap();
    database.run("SELECT pg_advisory_unlock(7)").await;
    assert_eq!(count("pg_try_advisory_lock(7) got WHERE got").await, 0);
    let next_version = locks.lock("import:7").acquire().await;
    assert!(next_version.unwrap_err().is_busy());

    blocker.commit().await.unwrap();
    importing.await.unwrap().unwrap();
    assert_eq!(count("imports").await, 1);
    eventually("the advisory lock to be freed", async || {
        count(advisory).await == 0
    })
    .await;
}

#[tokio::test]
async fn the_new_job_does_nothing_before_the_cutover_time() {
    for (first_due, reports) in [
        (SystemTime::now() + 10 * LONG, None),
        (UNIX_EPOCH, Some("1")),
    ] {
        let redis = Server::start().await;
        let locks = connect(&format!("{}{BARE}", redis.url())).await;
        let shop = Shop::connect(&redis.url()).await.unwrap();
        let job = tokio::spawn(locks.scope(report(shop, first_due)));
        eventually("the job", async || {
            locks.jobs("").await.is_ok_and(|jobs| !jobs.is_empty())
        })
        .await;
        let run = locks.trigger_job("report").await.unwrap().wait().await;
        assert_eq!(run.unwrap().outcome, JobOutcome::Succeeded);
        assert_eq!(redis.get("reports").await.as_deref(), reports);
        locks.shutdown(LONG).await;
        job.await.unwrap().unwrap();
    }
}

#[tokio::test]
async fn the_refresh_runs_without_its_lock_only_during_a_store_outage() {
    let (store, database) = (Server::start().await, Server::start().await);
    let locks = connect(&store.url()).await;
    let shop = Shop::connect(&database.url()).await.unwrap();

    let holder = locks.lock("prices").acquire().await.unwrap();
    assert!(refresh(&shop, &locks).await.is_err());
    holder.release().await.unwrap();
    assert_eq!(database.get("refreshes").await, None);

    store.kill();
    refresh(&shop, &locks).await.unwrap();
    assert_eq!(database.get("refreshes").await.unwrap(), "1");
}
