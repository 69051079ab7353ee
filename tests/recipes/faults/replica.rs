//! Provides the lock manager and the connection pool for one instance (replica) of the service.

use std::cell::RefCell;

use distlock::{JobOutcome, LockManager};
use futures_util::future::LocalBoxFuture;
use harness::eventually::{SOON, eventually};
use harness::postgres::Database;
use sqlx::postgres::PgPoolOptions;
use sqlx::{PgPool, Row};

use crate::scenario::Call;

thread_local! {
    /// A thread-local is enough, because each test and all of its tasks run on the test's own
    /// thread.
    static LOCKS: RefCell<Option<LockManager>> = const { RefCell::new(None) };
    static POOL: RefCell<Option<PgPool>> = const { RefCell::new(None) };
}

pub(crate) struct Replica {
    locks: LockManager,
    pool: PgPool,
}

impl Replica {
    /// Connects, and makes [`locks`] and [`pool`] return this replica's lock manager and pool.
    pub(crate) async fn connect(store: &str, database: &str, name: &str) -> Replica {
        let builder = LockManager::builder()
            .url(store)
            .connect_timeout(SOON)
            .command_timeout(SOON);
        let locks = builder.build().await.unwrap();

        // With a single connection, the statements reach the proxy in a fixed order.
        let options = PgPoolOptions::new()
            .max_connections(1)
            .test_before_acquire(false);
        let url = format!("{database}?sslmode=disable&application_name={name}");
        let pool = options.connect(&url).await.unwrap();

        LOCKS.set(Some(locks.clone()));
        POOL.set(Some(pool.clone()));
        Replica { locks, pool }
    }

    pub(crate) async fn call(&self, call: Call) -> anyhow::Result<()> {
        self.locks.scope(call()).await
    }

    /// Waits for running calls and statements to finish. Returns whether they left a transaction
    /// open on the pool's connection.
    pub(crate) async fn close(&self) -> bool {
        self.locks.shutdown(SOON).await;

        let check = sqlx::raw_sql("SELECT transaction_timestamp() < statement_timestamp()");
        let has_leaked = check.fetch_one(&self.pool).await.unwrap().get(0);
        self.pool.close().await;
        has_leaked
    }
}

impl Drop for Replica {
    fn drop(&mut self) {
        LOCKS.take();
        POOL.take();
    }
}

/// Creates `tables`, and runs `test` with in-memory locks and no fault injection.
pub(crate) fn with_tables<'a>(
    tables: &'a [&str],
    test: impl Future<Output = ()> + 'a,
) -> LocalBoxFuture<'a, ()> {
    Box::pin(async {
        let database = Database::create().await;
        database.run(&reset(tables)).await;

        let _replica = Replica::connect("memory://", &database.url(), "test").await;
        locks().scope(test).await;
    })
}

/// Returns SQL that drops all tables, and then creates `tables` and the mock providers' clock.
pub(crate) fn reset(tables: &[&str]) -> String {
    format!(
        "DROP SCHEMA public CASCADE; CREATE SCHEMA public;
         CREATE TABLE clock AS SELECT floor(extract(epoch FROM now()))::bigint AS now; {}",
        tables.join(";")
    )
}

/// Starts a job, triggers it, and waits until that run has succeeded.
pub(crate) async fn run_job(key: &str, job: impl Future<Output: Send> + Send + 'static) {
    locks().spawn_job(job);
    let is_registered = async || locks().job_status(key).await.unwrap().is_some();
    eventually("the job", is_registered).await;

    let run = locks().trigger_job(key).await.unwrap().wait().await;
    assert_eq!(run.unwrap().outcome, JobOutcome::Succeeded);
}

/// Counts the rows in a table. The table name may be followed by a `WHERE` clause.
pub(crate) async fn count(rows: &str) -> i64 {
    let sql = format!("SELECT count(*) FROM {rows}");
    sqlx::query_scalar(sqlx::AssertSqlSafe(sql))
        .fetch_one(&pool())
        .await
        .unwrap()
}

pub(crate) fn locks() -> LockManager {
    LOCKS.with_borrow(Clone::clone).unwrap()
}

pub(crate) fn pool() -> PgPool {
    POOL.with_borrow(Clone::clone).unwrap()
}

/// Executes one or more SQL statements that have no bind parameters.
pub(crate) async fn run(sql: &str) -> anyhow::Result<()> {
    sqlx::Executor::execute(&pool(), sqlx::AssertSqlSafe(sql)).await?;
    Ok(())
}
