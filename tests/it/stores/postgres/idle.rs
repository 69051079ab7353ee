//! Tests that an idle lock manager doesn't keep the server awake, but is still ready for its next
//! call.

use std::time::Duration;

use harness::eventually::eventually;
use harness::postgres::{Database, Postgres};
use harness::proxy::Proxy;
use tokio::time::{sleep, timeout};

use super::locks;
use super::pool::{connections, limited};
use crate::calls::{SHORT_TTL, hold, lock_and_release, release};
use crate::fixture::LONG;

async fn close_all(database: &Database, role: &str) {
    let close =
        format!("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = '{role}'");
    eventually("the connections to close", async || {
        database.query(&close).await.is_empty()
    })
    .await;
}

#[tokio::test]
async fn an_idle_manager_stops_listening_and_does_not_reconnect() {
    let server = Postgres::start().await;
    let proxy = Proxy::before_postgres(&server).await;
    let locks = locks(&server.url_at(&proxy.address())).await;
    let listeners = "SELECT FROM pg_stat_activity WHERE query = 'LISTEN distlock'";
    let listens = async || !server.query(listeners).await.is_empty();
    let contend = async || {
        let holder = locks.lock("k").acquire().await.unwrap();
        let waiter = tokio::spawn(locks.lock("k").wait(LONG).acquire());
        eventually("a listener", listens).await;
        holder.release().await.unwrap();
        waiter.await.unwrap().unwrap().release().await.unwrap();
    };

    contend().await;
    eventually("two connections", async || {
        proxy.open_connections() <= 2 && !listens().await
    })
    .await;

    let opened = proxy.connections();
    // Force a checkpoint, so that the restart can't undo the last release.
    server.run("CHECKPOINT").await;
    server.restart().await;
    // Wait long enough that the watchdog would have reconnected if a lock were held.
    sleep(Duration::from_secs(7)).await;
    assert_eq!(proxy.connections(), opened);
    contend().await;
}

/// The lock manager's connections are closed while it is idle. The test then lowers the database
/// user's connection limit, so that only one connection can be reopened.
#[tokio::test]
#[ignore = "races a clock"]
async fn a_lock_is_granted_only_if_a_connection_is_available_to_renew_it() {
    let database = Database::create().await;
    let (url, role) = limited(&database, -1).await;
    let locks = locks(&url).await;
    let limit = async |limit: i32| {
        database
            .run(&format!("ALTER ROLE {role} CONNECTION LIMIT {limit}"))
            .await;
    };

    // Try three times, because on a slow machine a call can start before the watchdog has noticed
    // that its connection was closed.
    let refusal = async {
        for _ in 0..3 {
            lock_and_release(&locks, "k").await;
            close_all(&database, &role).await;
            limit(1).await;

            let guard = match locks.lock("unrenewable").acquire().await {
                Ok(guard) => guard,
                Err(error) => return error,
            };
            limit(-1).await;
            release(guard).await;
        }
        panic!("each call got a lock that can't be renewed");
    };
    let error = refusal.await;
    assert!(error.to_string().contains("two connections"), "{error}");

    // A single connection isn't enough to hold a lock, and another instance of the service may need
    // that slot. The lock manager must therefore close the connection, even after a ping has
    // reopened it.
    eventually("a ping", async || locks.ping().await.is_ok()).await;
    eventually("the lone connection to close", async || {
        connections(&database, &role).await == 0
    })
    .await;

    limit(-1).await;
    close_all(&database, &role).await;
    let guard = hold(locks.lock("k").ttl(SHORT_TTL)).await;
    limit(0).await;
    timeout(SHORT_TTL, guard.lease().lost()).await.unwrap_err();
}

#[tokio::test]
async fn a_lock_holder_reconnects_without_waiting_for_its_next_renewal() {
    let database = Database::create().await;
    let (url, role) = limited(&database, -1).await;
    let locks = locks(&url).await;
    let _guard = hold(locks.lock("k")).await;
    // Close the connections twice, because the first reconnect may come from the cleanup of expired
    // rows instead of from the watchdog.
    for _ in 0..2 {
        close_all(&database, &role).await;
        eventually("a connection", async || {
            connections(&database, &role).await > 0
        })
        .await;
    }
}
