//! Tests that the Diesel, `SeaORM` and sqlx examples each pay only once, and write nothing after
//! their lock is lost.

use std::time::Duration;

use diesel_async::{AsyncConnection, AsyncPgConnection};
use distlock::{LockError, LockManager};
use distlock_orms::{Error, with_diesel, with_sea_orm, with_sqlx};
use harness::postgres::Database;

const LONG: Duration = Duration::from_mins(1);

#[tokio::test]
async fn the_diesel_example_pays_once_and_cannot_write_after_losing_its_lock() {
    check(async |url, id| with_diesel::pay(AsyncPgConnection::establish(url).await?, id).await)
        .await;
}

#[tokio::test]
async fn the_sea_orm_example_pays_once_and_cannot_write_after_losing_its_lock() {
    check(async |url, id| with_sea_orm::pay(sea_orm::Database::connect(url).await?, id).await)
        .await;
}

#[tokio::test]
async fn the_sqlx_example_pays_once_and_cannot_write_after_losing_its_lock() {
    check(async |url, id| with_sqlx::pay(sqlx::PgPool::connect(url).await?, id).await).await;
}

async fn check(pay: impl AsyncFn(&str, i64) -> Result<String, Error>) {
    let database = Database::create().await;
    let url = database.url();
    let locks = LockManager::builder()
        .url(&url)
        .ttl(10 * LONG)
        .command_timeout(LONG)
        .build()
        .await
        .unwrap();
    locks.migrate().await.unwrap();
    database.run("CREATE TABLE receipts (id bigint)").await;
    for _ in 0..2 {
        assert_eq!(
            locks.scope(pay(&url, 1)).await.unwrap(),
            "receipt for order 1"
        );
    }
    // Delete the lock from the database while holding it. The lock manager doesn't know that the
    // lock is gone, so the nested call to `pay` still reenters the lock. It is then up to the
    // database to reject the write.
    let late = locks.lock("order:2").run(async {
        database.run("DELETE FROM distlock_locks").await;
        pay(&url, 2).await
    });
    let error = locks.scope(late).await.unwrap_err();
    assert!(
        error.downcast_ref().is_some_and(LockError::is_lost),
        "{error}"
    );
    assert_eq!(database.query("SELECT FROM receipts").await.len(), 1);
}
