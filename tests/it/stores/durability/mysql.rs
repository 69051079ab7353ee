//! The refusals on MySQL and MariaDB.

use distlock::ServerCheck;
use harness::eventually::eventually;
use harness::mysql::Mysql;
use tracing::Level;

use super::{
    assert_starts, assert_unsafe, assert_warns_once, remote, runs, until_accepted, until_refused,
};
use crate::events::{capture_logs, logs_containing};
use crate::fixture::connect;

const FLUSH: &str = "innodb_flush_log_at_trx_commit";

/// Starts a primary and an asynchronous replica. Returns `None` on MySQL, where only an
/// administrator can see the replication.
async fn pair(replica_flags: &str) -> Option<(Mysql, Mysql)> {
    if !Mysql::is_mariadb() {
        return None;
    }

    let flags = format!("--log-bin --server-id=2 {replica_flags}");
    let (primary, replica) = tokio::join!(
        Mysql::start("--log-bin --server-id=1"),
        Mysql::start(&flags)
    );
    replica.follow(&primary).await;
    eventually("the replica", async || {
        primary.query("SHOW STATUS LIKE 'Slaves_connected'").await[0][1] == "1"
    })
    .await;
    Some((primary, replica))
}

#[tokio::test]
async fn unflushed_commits_are_refused_only_away_from_loopback() {
    let server = Mysql::start(&format!("--{FLUSH}=2")).await;
    let locks = assert_unsafe(&remote(&server.url()), ServerCheck::Persistence, FLUSH).await;
    assert_starts(&connect(&server.url()).await).await;

    server.run(&format!("SET GLOBAL {FLUSH} = 1")).await;
    until_accepted(&locks).await;

    // The restart restores the unsafe setting.
    server.restart().await;
    until_refused(&locks, 3).await;
    server.run(&format!("SET GLOBAL {FLUSH} = 1")).await;
    eventually("the order", async || {
        matches!(runs(&locks, 3).await, Ok(true))
    })
    .await;
}

#[tokio::test]
async fn several_hosts_are_refused_until_replication_is_semi_synchronous() {
    let Some((primary, replica)) = pair("--read-only --rpl-semi-sync-slave-enabled").await else {
        return;
    };
    let url = primary.url_at(&format!("{},{}", primary.address(), replica.address()));
    let locks = assert_unsafe(&url, ServerCheck::Replication, "semi-synchronous").await;

    primary
        .run("SET GLOBAL rpl_semi_sync_master_enabled = ON")
        .await;
    replica.run("STOP SLAVE; START SLAVE").await;
    eventually("a semi-synchronous replica", async || {
        let clients = "SHOW STATUS LIKE 'Rpl_semi_sync_master_clients'";
        primary.query(clients).await[0][1] == "1"
    })
    .await;
    until_accepted(&locks).await;
}

#[tokio::test]
async fn asynchronous_replicas_behind_one_host_cause_a_warning() {
    capture_logs();
    let Some((primary, _replica)) = pair("--read-only").await else {
        return;
    };
    assert_warns_once(&primary.url(), &primary.address(), "semi-synchronous").await;
}

#[tokio::test]
async fn a_writable_replica_causes_a_warning() {
    capture_logs();
    let Some((primary, replica)) = pair("").await else {
        return;
    };

    for (server, expected) in [(&primary, 0), (&replica, 1)] {
        let locks = connect(&server.url()).await;
        let mut warnings = logs_containing(Level::WARN, &server.address());
        warnings.retain(|text| text.contains("it is a replica"));
        let mut findings = locks.diagnose().await;
        findings.retain(|finding| finding.found.contains("it is a replica"));
        assert_eq!((warnings.len(), findings.len()), (expected, expected));
    }
}
