//! Tests that the harness's injected faults really take effect. A fault is only tested here if no
//! other test would notice that it had stopped working.

use std::time::{Duration, Instant};

use harness::cluster::Cluster;
use harness::eventually::eventually;
use harness::inspect::query_at;
use harness::proxy::{Proxy, Trip};
use harness::server::Server;
use redis::cmd;
use tokio::time::timeout;

const DELAY: Duration = Duration::from_millis(300);

async fn set(url: String) -> bool {
    query_at::<()>(url, cmd("SET").arg("the-key").arg("v").clone())
        .await
        .is_ok()
}

#[tokio::test]
#[ignore = "races a clock"]
async fn each_proxy_fault_takes_effect() {
    let server = Server::start().await;
    let link = Proxy::start(&server).await;
    // Each row lists a fault, whether the command gets a reply, whether the command reaches the
    // server, and the minimum time until the fault is over.
    let table = [
        (Trip::Late(DELAY), true, true, DELAY),
        (Trip::LateReply(DELAY), true, true, DELAY),
        (Trip::LoseReply(DELAY), false, true, DELAY),
        (Trip::ResetThenLate(DELAY), false, true, DELAY),
        (Trip::Reset, false, false, Duration::ZERO),
    ];
    for (round, (trip, is_answered, arrives, least)) in (1..).zip(table) {
        link.arm("the-key", 1, trip);
        assert!(set(link.url()).await && server.del("the-key").await);
        let begin = Instant::now();
        assert_eq!(set(link.url()).await, is_answered, "{trip:?}");
        link.tripped(round).await;
        assert!(
            begin.elapsed() >= least && server.del("the-key").await == arrives,
            "{trip:?}"
        );
    }
    link.arm("the-key", 0, Trip::Silence);
    assert!(timeout(DELAY, set(link.url())).await.is_err() && !server.exists("the-key").await);
}

#[tokio::test]
async fn blocking_one_users_connections_at_the_proxy_does_not_affect_other_clients() {
    let server = Server::options()
        .user("asker on >password ~* +@all")
        .start()
        .await;
    let link = Proxy::start(&server).await;
    let (askers, url) = (
        link.split("asker"),
        link.url().replace("://", "://asker:password@"),
    );
    assert!(set(url.clone()).await);
    askers.blackhole();
    assert!(timeout(DELAY, set(url)).await.is_err() && set(link.url()).await);
}

#[tokio::test]
async fn a_servers_clock_can_be_set_back() {
    let server = Server::options().own_clock().start().await;
    let now = async || server.query::<(i64, i64)>(&cmd("TIME")).await.unwrap().0;
    let before = now().await;
    server.clock().unwrap().jump_to(-3_600);
    assert!(now().await < before - 3_000);
}

#[tokio::test]
async fn a_cluster_fails_over_when_its_primary_is_partitioned() {
    let cluster = Cluster::start_with(3, 1, Server::options().linked()).await;
    cluster.be_impatient().await;
    cluster.cut_off(0);
    cluster.successor(0).await;
    assert!(
        cluster.nodes[0].is_primary().await,
        "it has heard of its successor"
    );
    cluster.join_again(0);
    eventually("it to be a replica", || async {
        !cluster.nodes[0].is_primary().await
    })
    .await;
}

#[tokio::test]
async fn waiting_for_replication_blocks_until_the_replica_has_the_write() {
    let cluster = Cluster::start(1, 1).await;
    cluster.nodes[1].freeze();
    cluster.nodes[0].set("the-key", "v").await;
    assert!(
        timeout(DELAY, cluster.replicated(0)).await.is_err(),
        "a frozen replica has the write"
    );
    cluster.nodes[1].thaw();
    cluster.replicated(0).await;
    assert_eq!(cluster.nodes[1].dbsize().await, 1);
}
