//! Tests specific to PostgreSQL.

mod batches;
mod callers_transaction;
mod combined_locks;
pub(crate) mod connecting;
mod contention;
mod fast_paths;
mod faults;
mod idle;
mod late;
mod limits;
mod listings;
mod lone_calls;
mod migrations;
mod patroni;
pub(crate) mod payments;
mod pool;
mod primaries;
mod privacy;
mod results;
mod reuse;
mod search_path;
mod shares;
mod silence;
mod tallies;
mod tickets;
mod transactions;
mod unflushed;
mod upkeep;

use distlock::{FencingToken, LockManager};
use harness::postgres::Database;
use tokio_postgres::{Client, NoTls};

use crate::fixture::connect as locks;

/// Opens a plain PostgreSQL connection, like the ones an application uses for its own queries.
pub(crate) async fn client(url: &str) -> Client {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await.unwrap();
    tokio::spawn(connection);
    client
}

/// Acquires and releases a lock, and returns its fencing token.
async fn fencing_token(locks: &LockManager) -> FencingToken {
    let guard = locks
        .lock("order:42")
        .fencing_token(true)
        .acquire()
        .await
        .unwrap();
    let token = guard.lease().fencing_token().unwrap();
    guard.release().await.unwrap();
    token
}

#[tokio::test]
async fn listen_is_not_used_behind_a_pooler() {
    let database = Database::create().await;
    let locks = locks(&database.pooled_url()).await;
    let _holder = locks.lock("k").acquire().await.unwrap();
    locks
        .lock("k")
        .wait(std::time::Duration::from_secs(2))
        .acquire()
        .await
        .unwrap_err();
    // Check that no pooled session is left listening, because the pooler's other clients would
    // receive unexpected notifications.
    for _ in 0..20 {
        let listening = client(&database.pooled_url())
            .await
            .simple_query("SELECT pg_listening_channels()")
            .await;
        assert!(
            !format!("{listening:?}").contains("distlock"),
            "{listening:?}"
        );
    }
}

#[tokio::test]
async fn the_prefix_in_a_url_selects_a_schema() {
    crate::manager::config::prefixes_are_apart(&Database::create().await.url()).await;
}
