//! Tests setups with Sentinel, Redis Cluster and Redlock, and with Valkey 9 and Redis 8.

use futures_util::future::join_all;
use harness::cluster::Cluster;
use harness::machine::skip;
use harness::sentinel::{Guarded, Passwords, SERVICE};
use harness::server::Server;

use super::redis::{ACL, durable};
use crate::table::Table;

#[tokio::test]
async fn sentinel_cluster_and_redlock_setups_work() {
    let table = Table::new("redis topologies");
    tokio::join!(sentinel(&table), cluster(&table), redlock(&table));
    table.finish();
}

/// Valkey 9 and Redis 8 have commands that can release a lock without a Lua script. The documented
/// ACL doesn't allow those commands, so locking must also work without them.
#[tokio::test]
async fn the_documented_acl_still_works_on_valkey_9_and_redis_8() {
    let servers = [
        ("Valkey 9", durable().valkey()),
        ("Redis 8", durable().redis_8()),
    ];
    if servers.iter().any(|(_, options)| options.is_missing()) {
        return skip("Valkey 9 or Redis 8 is missing");
    }
    let table = Table::new("redis versions");
    for (name, options) in servers {
        let server = options.user(ACL).start().await;
        let url = format!("redis://locks:password@{}", server.address());
        let row = table.row(&format!("{name} with the ACL of the guide"), url);
        row.lock().await;
        row.use_briefly().await;
    }
    table.finish();
}

async fn sentinel(table: &Table) {
    let options = durable().user(&format!("{ACL} +role"));
    let servers = Guarded::start_with(1, options, Passwords::default()).await;
    let hosts = servers.hosts();
    let url = format!("redis-sentinel://locks:password@{hosts}#{SERVICE}");
    let row = table.row("Sentinel with the ACL of the guide", url);
    row.env("DISTLOCK_REPLICA_ACKS", "1").use_everything().await;
    let url = format!("redis-sentinel://{hosts}/2?prefix=billing:#{SERVICE}");
    let row = table.row("Sentinel with a database and a prefix", url);
    row.use_briefly().await;
}

async fn cluster(table: &Table) {
    let user = format!("{ACL} +cluster|nodes +cluster|slots +asking");
    let cluster = Cluster::start_with(3, 0, durable().user(&user)).await;
    let url = cluster.url().replace("://", "://locks:password@");
    let row = table.row("Cluster with the ACL of the guide", url);
    row.use_everything().await;
    // Some managed services run a single-shard cluster, and provide a plain `redis://` URL.
    let single = Cluster::start_with(1, 0, durable()).await;
    let url = single.url().replace("redis-cluster://", "redis://");
    let row = table.row("a plain URL for a cluster of one shard", url);
    row.use_everything().await;
}

async fn redlock(table: &Table) {
    let servers = join_all([(); 3].map(|()| durable().user(ACL).start())).await;
    let hosts: Vec<_> = servers.iter().map(Server::address).collect();
    let url = format!("redlock://locks:password@{}", hosts.join(","));
    let row = table.row("Redlock with the ACL of the guide", &url);
    row.lock().await;
    row.doctor().await;
    servers[0].kill();
    let row = table.row("Redlock with one server down", url);
    row.run("run k JOB").await;
    row.run("list").await;
}
