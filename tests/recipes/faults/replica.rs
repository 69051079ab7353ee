//! One replica's lock manager and connection pool.

use std::cell::RefCell;

use distlock::LockManager;
use harness::eventually::SOON;
use sqlx::postgres::PgPoolOptions;
use sqlx::{PgPool, Row};

use crate::scenario::Call;

thread_local! {
    /// Each test has its own thread, which also runs its tasks.
    static LOCKS: RefCell<Option<LockManager>> = const { RefCell::new(None) };
    static POOL: RefCell<Option<PgPool>> = const { RefCell::new(None) };
}

pub(crate) struct Replica {
    locks: LockManager,
    pool: PgPool,
}

impl Replica {
    /// Connects, and makes this the replica that [`locks`] and [`pool`] return.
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

    /// Waits for the calls and statements that are still running. Returns whether they have left
    /// the pool's connection inside a transaction.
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

pub(crate) fn locks() -> LockManager {
    LOCKS.with_borrow(Clone::clone).unwrap()
}

pub(crate) fn pool() -> PgPool {
    POOL.with_borrow(Clone::clone).unwrap()
}

/// Runs statements without parameters.
pub(crate) async fn run(sql: &str) -> anyhow::Result<()> {
    sqlx::Executor::execute(&pool(), sql).await?;
    Ok(())
}
