//! Compares a distlock lock that is tied to the caller's transaction with `pg_advisory_xact_lock`.

use std::time::{Duration, Instant};

use distlock::{LockError, LockManager, distributed_lock, postgres};
use sqlx::postgres::PgPoolOptions;
use sqlx::{PgPool, Postgres, Transaction};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::Scenario;
use super::service::{connect, postgres};
use crate::statistics::Spread;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "transactions",
    title: "A lock in the caller's transaction",
    about: "Eight tasks run 200 transactions. Each takes a lock, inserts a row, and works for 5 ms after the locked function has returned. \
            The figures are medians of five interleaved rounds.",
    columns: &["advisory lock, s", "distlock, s", "speed"],
    cases: &[
        "one key, commit",
        "one key, rollback",
        "one key, commit, 4 lock managers",
        "a key for each task, commit",
    ],
    run: |case| Box::pin(run(case)),
};

const TASKS: usize = 8;
const TRANSACTIONS: usize = 200;

async fn run(case: &str) -> String {
    let server = postgres().await;
    server.run("CREATE TABLE edits (id bigint)").await;
    let pool = PgPoolOptions::new().max_connections(10);
    let pool = pool.connect(&server.url()).await.unwrap();
    let mut managers = Vec::new();
    for _ in 0..if case.ends_with("managers") { 4 } else { 1 } {
        managers.push(connect(server.url()).await);
    }
    let (mut theirs, mut ours) = (Vec::new(), Vec::new());
    for _ in 0..5 {
        theirs.push(round(case, &pool, &[]).await);
        ours.push(round(case, &pool, &managers).await);
    }
    let Spread { median, low, high } = Spread::of_ratios(&theirs, &ours).unwrap();
    let [theirs, ours] = [theirs, ours].map(|times| Spread::of(times).unwrap().median);
    format!("{theirs:.2} | {ours:.2} | **{median:.2}** ({low:.2} to {high:.2})")
}

/// Runs one round of the benchmark, and returns its duration in seconds. If `managers` is empty,
/// the tasks use advisory locks instead of distlock.
async fn round(case: &str, pool: &PgPool, managers: &[LockManager]) -> f64 {
    let begin = Instant::now();
    let commits = case.contains("commit");
    let mut managers = managers.iter().cycle();
    let mut tasks = JoinSet::new();
    for task in (0..).take(TASKS) {
        let id = if case.starts_with("one key") { 0 } else { task };
        let (pool, locks) = (pool.clone(), managers.next().cloned());
        tasks.spawn(async move {
            for _ in 0..TRANSACTIONS / TASKS {
                let mut transaction = pool.begin().await.unwrap();
                match &locks {
                    Some(locks) => edit(locks, &mut transaction, id).await.unwrap(),
                    None => edit_with_advisory_lock(&mut transaction, id).await,
                }
                sleep(Duration::from_millis(5)).await;
                if commits {
                    transaction.commit().await.unwrap();
                } else {
                    transaction.rollback().await.unwrap();
                }
            }
        });
    }
    tasks.join_all().await;
    begin.elapsed().as_secs_f64()
}

#[distributed_lock(key = "user:<id>", wait = "2m", lease = lease, manager = locks)]
async fn edit(
    locks: &LockManager,
    transaction: &mut Transaction<'_, Postgres>,
    id: i64,
) -> Result<(), LockError> {
    postgres::sqlx_hold!(transaction, &lease).await?;
    insert(transaction, id).await;
    Ok(())
}

async fn edit_with_advisory_lock(transaction: &mut Transaction<'_, Postgres>, id: i64) {
    let lock = sqlx::query("SELECT pg_advisory_xact_lock($1)").bind(id);
    lock.execute(&mut **transaction).await.unwrap();
    insert(transaction, id).await;
}

async fn insert(transaction: &mut Transaction<'_, Postgres>, id: i64) {
    let insert = sqlx::query("INSERT INTO edits VALUES ($1)").bind(id);
    insert.execute(&mut **transaction).await.unwrap();
}
