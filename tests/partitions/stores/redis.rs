//! Starts Redis servers, sentinels and clusters on the hosts of a test network.

use std::fs;
use std::path::Path;

use harness::daemon::Daemon;
use harness::eventually::eventually;
use harness::network::Host;

use super::list;
use crate::history::LEADER;

/// How long a server has to be silent before the sentinels or the cluster replace it.
const DOWN_AFTER_MILLIS: u32 = 3_000;

pub(super) async fn server(host: &Host, folder: &Path, flags: &str) -> Daemon {
    let data = folder.join(host.address.to_string());
    fs::create_dir(&data).unwrap();

    let line = format!(
        "redis-server --bind {} --protected-mode no --dir {} --appendonly yes --appendfsync no \
         --repl-diskless-sync-delay 0 {flags}",
        host.address,
        data.display()
    );
    let server = host.daemon(&line, data.join("log")).await;
    until_logged(&server, "Ready to accept connections", 1).await;
    server
}

/// Starts a primary on the first host and replicas on the rest. Every host also runs a sentinel.
pub(super) async fn sentinel(hosts: &[Host], folder: &Path) -> Vec<Daemon> {
    let primary = hosts[0].address;
    let mut servers = vec![server(&hosts[0], folder, "").await];
    for host in &hosts[1..] {
        servers.push(server(host, folder, &format!("--replicaof {primary} 6379")).await);
    }
    until_logged(&servers[0], "succeeded", hosts.len() - 1).await;

    let mut sentinels = Vec::new();
    for host in hosts {
        let file = folder.join(format!("sentinel-{}.conf", host.address));
        let settings = format!(
            "bind {}\nprotected-mode no\n\
             sentinel monitor shop {primary} 6379 2\n\
             sentinel down-after-milliseconds shop {DOWN_AFTER_MILLIS}\n\
             sentinel failover-timeout shop 5000\n",
            host.address
        );
        fs::write(&file, settings).unwrap();

        let line = format!("redis-server {} --sentinel", file.display());
        sentinels.push(host.daemon(&line, file.with_extension("log")).await);
    }

    // Wait until each sentinel has discovered the replicas and the other sentinels, because it
    // can't take part in a failover before that.
    for sentinel in &sentinels {
        until_logged(sentinel, "+slave", hosts.len() - 1).await;
        until_logged(sentinel, "+sentinel ", hosts.len() - 1).await;
    }
    servers.extend(sentinels);
    servers
}

/// Starts a cluster, and reorders `hosts` so that the first one stores the lock for the service's
/// leader election.
pub(super) async fn cluster(hosts: &mut [Host], folder: &Path) -> Vec<Daemon> {
    let flags = format!("--cluster-enabled yes --cluster-node-timeout {DOWN_AFTER_MILLIS}");
    let mut nodes = Vec::new();
    for host in &*hosts {
        nodes.push(server(host, folder, &flags).await);
    }

    let addresses = list(hosts, |host| format!("{}:6379", host.address)).replace(',', " ");
    let create =
        format!("redis-cli --cluster create {addresses} --cluster-replicas 1 --cluster-yes");
    hosts[0].run(&create).await;

    // The first half of the nodes become the primaries.
    for node in &nodes[..hosts.len() / 2] {
        until_logged(node, "succeeded", 1).await;
        until_logged(node, "Cluster state changed: ok", 1).await;
    }

    let read = format!("redis-cli -h {} get {LEADER}", hosts[0].address);
    let redirect = hosts[0].run(&read).await;
    let is_named = |host: &Host| redirect.contains(&format!("{}:6379", host.address));
    let owner = hosts.iter().position(is_named).unwrap_or(0);
    hosts.swap(0, owner);
    nodes
}

async fn until_logged(daemon: &Daemon, text: &str, times: usize) {
    eventually(text, async || daemon.log().matches(text).count() >= times).await;
}
