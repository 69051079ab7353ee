//! Tests what happens when a connection stops responding without being closed.

use std::time::Duration;

use distlock::{Credentials, LockManager};
use harness::eventually::{eventually, soon};
use harness::postgres::{Database, Postgres};
use harness::proxy::{Proxy, Trip, Way};
use rstest::rstest;
use tokio::time::{sleep, timeout};

use super::{client, locks};
use crate::calls::{hold, lock_and_release};
use crate::fixture::{LONG, TIMEOUT, builder};

/// This test only checks that the keepalive settings are applied. `tests/partitions` checks that
/// the server really closes the sessions of a client that has become unreachable.
#[rstest]
#[case::default("", ["15", "5"])]
#[case::own("?options=-ctcp_keepalives_idle%3D7200%20-ctcp_keepalives_interval%3D9", ["7200", "9"])]
#[tokio::test]
async fn the_server_sends_keepalives(#[case] query: &str, #[case] expected: [&str; 2]) {
    let database = Database::create().await;
    let locks = locks(&format!("{}{query}", database.url())).await;

    // Add columns whose default values capture the keepalive settings of the session that inserts a
    // lock.
    let columns = "ALTER TABLE distlock_locks
        ADD idle text DEFAULT current_setting('tcp_keepalives_idle'),
        ADD pause text DEFAULT current_setting('tcp_keepalives_interval')";
    database.run(columns).await;
    lock_and_release(&locks, "k").await;

    let recorded = "SELECT idle, pause FROM distlock_locks WHERE key = 'k'";
    let expected = expected.map(|value| Some(value.to_owned()));
    assert_eq!(database.query(recorded).await, [expected]);
}

/// The test simulates a firewall that silently drops both of the watchdog's connections. Each new
/// login takes one seventh of the ttl.
#[tokio::test]
#[ignore = "races a clock"]
async fn a_lock_survives_silently_dropped_connections_despite_slow_logins() {
    const TTL: Duration = Duration::from_secs(14);

    let server = Postgres::start().await;
    drop(locks(&server.url()).await);
    let proxy = Proxy::before_postgres(&server).await;
    let slow_login = async || {
        sleep(TTL / 7).await;
        Ok(Credentials::password("unused"))
    };
    let builder = LockManager::builder().url(server.url_at(&proxy.address()));
    let builder = builder.credentials(slow_login).connect_timeout(TTL / 3);
    let locks = builder.build().await.unwrap();

    // The initial cleanup of expired rows uses the watchdog's connection, so wait for the cleanup
    // to finish. We have to sleep, because no event signals that it is done.
    sleep(TTL / 5).await;
    let guard = hold(locks.lock("k").ttl(TTL)).await;

    // Hold back the reply to a renewal, which makes the watchdog open its second connection to send
    // a ping.
    proxy.hold(Way::Replies);
    eventually("another connection", async || proxy.open_connections() > 2).await;
    proxy.pass();
    eventually("a renewal", async || {
        guard.lease().remaining() > TTL * 5 / 6
    })
    .await;

    // Wait for the second connection's login to finish. There is enough time, because the next
    // renewal isn't due until a third of the ttl has passed.
    sleep(TTL / 7).await;
    proxy.forget();
    timeout(TTL, guard.lease().lost()).await.unwrap_err();
}

#[tokio::test]
#[ignore = "races a clock"]
async fn an_unresponsive_first_connection_does_not_block_a_lazy_migration() {
    let server = Postgres::start().await;
    let proxy = Proxy::before_postgres(&server).await;
    proxy.arm("pg_attribute", 0, Trip::Silence);

    let builder = builder(server.url_at(&proxy.address())).connect_timeout(TIMEOUT);
    let locks = builder.migrate(true).build_lazy().unwrap();

    // Use a timeout that is shorter than the migration's own one-minute timeout, so that the test
    // fails if the call waits for the unresponsive connection.
    let call = timeout(LONG * 3 / 4, hold(locks.lock("k"))).await;
    assert!(
        call.is_ok(),
        "the call has waited for the silent connection"
    );
    proxy.tripped(1).await;
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_migration_waits_for_a_slow_catalog_query() {
    let database = Database::create().await;
    database.run(&distlock::postgres::migration("public")).await;
    let builder = builder(database.url()).connect_timeout(3 * TIMEOUT);
    let locks = builder.build().await.unwrap();

    let other = client(&database.url()).await;
    let block = "BEGIN; LOCK pg_description IN ACCESS EXCLUSIVE MODE";
    other.batch_execute(block).await.unwrap();
    let mut migration = tokio::spawn(async move { locks.migrate().await });
    timeout(5 * TIMEOUT, &mut migration).await.unwrap_err();

    other.batch_execute("COMMIT").await.unwrap();
    soon("the migration", migration).await.unwrap().unwrap();
}
