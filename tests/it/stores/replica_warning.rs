//! Tests the warning that is logged when a `#[once]` function relies on asynchronous replicas.

use distlock::{LockError, LockManager, LockManagerBuilder, ServerCheck, once};
use harness::eventually::eventually;
use harness::server::Server;
use tracing::Level;
use uuid::Uuid;

use crate::calls::lock_and_release;
use crate::events::{capture_logs, logs_containing};
use crate::fixture::{builder, connect};

#[once(key = "order:<id>")]
async fn charge(id: u128) -> Result<(), LockError> {
    Ok(())
}

/// Starts a service and charges two orders.
async fn service(builder: LockManagerBuilder) -> LockManager {
    let locks = builder.migrate(true).build().await.unwrap();
    for _ in 0..2 {
        locks.scope(charge(Uuid::new_v4().as_u128())).await.unwrap();
    }
    locks
}

fn warnings(address: &str) -> Vec<String> {
    let mut warnings = logs_containing(Level::WARN, address);
    warnings.retain(|text| text.contains("ServerCheck::Replication"));
    warnings
}

/// Starts three lock managers, and asserts that only the last one logs a warning. The first doesn't
/// use `#[once]`, and the second skips the check.
async fn warns_once(url: &str, address: &str, advice: &str) {
    let plain = connect(url).await;
    lock_and_release(&plain, "k").await;
    let _silenced = service(builder(url).skip_check(ServerCheck::Replication)).await;
    assert_eq!(warnings(address), [""; 0]);

    let _warned = service(builder(url)).await;
    eventually("the warning", async || !warnings(address).is_empty()).await;
    let warnings = warnings(address);
    assert!(
        matches!(&warnings[..], [only] if only.contains(advice)),
        "{warnings:?}"
    );
}

#[tokio::test]
async fn asynchronous_replicas_cause_a_warning_on_redis() {
    capture_logs();
    let servers = harness::sentinel::followed(1, Server::options()).await;
    let url = servers[0].url();

    let _safe = service(builder(&url).replica_acks(1)).await;
    warns_once(&url, &servers[0].address(), "`replica_acks`").await;
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn asynchronous_replicas_cause_a_warning_on_postgres() {
    capture_logs();
    let server = harness::postgres::Postgres::start().await;
    server
        .run("CREATE ROLE app LOGIN; GRANT ALL ON SCHEMA public TO app")
        .await;
    let _standby = server.standby(false).await;

    let url = format!("postgres://app@{}/postgres", server.address());
    warns_once(&url, &server.address(), "`synchronous_standby_names`").await;
}

#[cfg(feature = "mysql")]
#[tokio::test]
async fn asynchronous_replicas_cause_a_warning_on_mariadb() {
    use harness::mysql::Mysql;

    capture_logs();
    let (server, replica) = tokio::join!(
        Mysql::start("--log-bin --server-id=1"),
        Mysql::start("--log-bin --server-id=2")
    );
    replica.follow(&server).await;
    eventually("the replica", async || {
        server.query("SHOW STATUS LIKE 'Slaves_connected'").await[0][1] == "1"
    })
    .await;

    warns_once(&server.url(), &server.address(), "semi-synchronous").await;
}
