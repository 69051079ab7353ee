//! Tests that distlock and the real rslock and redis-py libraries exclude each other when distlock
//! uses a bare (unprefixed) key.

use std::process::Stdio;
use std::time::Duration;

use distlock::{LockError, LockManager};
use futures_util::future::join_all;
use harness::cluster::Cluster;
use harness::sentinel::Guarded;
use harness::server::Server;
use harness::tied::tied;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use crate::{BARE, LONG, connect};

const KEY: &str = "order:42";

#[tokio::test]
async fn our_lock_and_rslock_exclude_each_other_on_a_single_server() {
    let server = Server::start().await;
    excludes_rslock(&server.url(), vec![server.url()]).await;
}

#[tokio::test]
async fn our_lock_and_rslock_exclude_each_other_with_redlock() {
    let servers = join_all((0..3).map(|_| Server::start())).await;
    let hosts: Vec<_> = servers.iter().map(Server::address).collect();
    let url = format!("redlock://{}", hosts.join(","));
    excludes_rslock(&url, servers.iter().map(Server::url).collect()).await;
}

async fn excludes_rslock(url: &str, servers: Vec<String>) {
    let ours = connect(&format!("{url}{BARE}")).await;
    let mut theirs = rslock::LockManager::new(servers);
    theirs.set_retry(600, Duration::from_millis(100));
    let held = theirs.lock(KEY, 10 * LONG).await.unwrap();
    assert_busy(&ours).await;
    let (guard, ()) = tokio::join!(ours.lock(KEY).wait(LONG).acquire(), theirs.unlock(&held));
    let guard = guard.unwrap();

    let mut impatient = theirs.clone();
    impatient.set_retry(3, Duration::from_millis(10));
    impatient.lock(KEY, LONG).await.unwrap_err();
    guard.release().await.unwrap();
    theirs.lock(KEY, LONG).await.unwrap();
}

#[tokio::test]
async fn our_lock_and_redis_py_exclude_each_other_on_a_single_server() {
    let server = Server::start().await;
    let url = format!("{}{BARE}", server.url());
    excludes_redis_py(&url, "server", &server.address()).await;
}

#[tokio::test]
async fn our_lock_and_redis_py_exclude_each_other_behind_sentinel() {
    let service = Guarded::start(0).await;
    let url = service.url().replace('#', &format!("{BARE}#"));
    excludes_redis_py(&url, "server", &service.primary().address()).await;
}

#[tokio::test]
async fn our_lock_and_redis_py_exclude_each_other_in_a_cluster() {
    let cluster = Cluster::start(3, 0).await;
    let url = format!("{}{BARE}", cluster.url());
    excludes_redis_py(&url, "cluster", &cluster.nodes[0].address()).await;
}

async fn excludes_redis_py(url: &str, topology: &str, address: &str) {
    let ours = connect(url).await;
    // Also test without a timeout, because by default a redis-py lock never expires.
    for timeout in ["600", "none"] {
        let (mut python, outcome) = redis_py([topology, address, timeout]).await;
        assert_eq!(outcome, "acquired");
        assert_busy(&ours).await;
        // `python.wait()` first closes the script's standard input, which makes the script release
        // its lock.
        let (guard, ended) = tokio::join!(ours.lock(KEY).wait(LONG).acquire(), python.wait());
        assert!(ended.unwrap().success());

        assert_eq!(redis_py([topology, address, timeout]).await.1, "refused");
        guard.unwrap().release().await.unwrap();
    }
}

/// Starts `redis_py.py` with Debian's Python, and returns its first line of output.
async fn redis_py(arguments: [&str; 3]) -> (Child, String) {
    let mut python = Command::from(tied("/usr/bin/python3"))
        .args(["-c", include_str!("redis_py.py")])
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(python.stdout.take().unwrap()).lines();
    (python, lines.next_line().await.unwrap().unwrap())
}

async fn assert_busy(locks: &LockManager) {
    match locks.lock(KEY).acquire().await {
        Err(LockError::Busy { holder, .. }) => assert!(holder.starts_with("another program")),
        other => panic!("not busy, but {other:?}"),
    }
}
