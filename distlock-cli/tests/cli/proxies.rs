//! Tests the command behind real proxies. Also checks that it closes its connections cleanly, so
//! that the server doesn't count them as abandoned sessions.

use harness::daemon::{Daemon, words};
use harness::postgres::{Postgres, query_at};
use harness::server::free_port;
use tokio::net::TcpStream;

use super::*;

#[tokio::test]
async fn connecting_through_twemproxy_fails_with_an_error_that_mentions_twemproxy() {
    let (server, folder, port) = (Server::start().await, Folder::new(), free_port());
    let file = folder.0.join("twemproxy.yml");
    let config = format!(
        "locks:\n  listen: 127.0.0.1:{port}\n  redis: true\n  hash_tag: \"{{}}\"\n  servers:\n    - {}:1\n",
        server.address()
    );
    std::fs::write(&file, config).unwrap();
    let line = format!("-c {} -a 127.0.0.1 -s {}", file.display(), free_port());
    let proxy = Daemon::start("/usr/sbin/nutcracker", words(&line), folder.0.join("log")).await;
    proxy
        .until(async || TcpStream::connect(("127.0.0.1", port)).await.is_ok())
        .await;
    let url = format!("redis://127.0.0.1:{port}?protocol=resp2");
    for line in ["run k echo ran", "run k --wait 1 echo ran"] {
        let Ended {
            code,
            stdout,
            stderr,
            ..
        } = output(&mut distlock(&url, line)).await;
        assert!(
            code == Some(125) && stdout.is_empty() && stderr.contains("twemproxy"),
            "{line}: {stderr}"
        );
    }
}

#[tokio::test]
async fn pgpool_does_not_route_requests_to_a_lagging_standby() {
    if !has_namespaces().await {
        return;
    }
    let primary = Postgres::start().await;
    assert_eq!(
        output(&mut distlock(&primary.url(), "migrate")).await.code,
        Some(0)
    );
    let standby = primary.standby(false).await;
    standby.run("SELECT pg_wal_replay_pause()").await;
    let (folder, port) = (Folder::new(), free_port());
    let path = folder.0.display();
    let backends = [&primary, &standby].map(|server| server.address().replace("127.0.0.1:", ""));
    // The backend weights in this configuration make Pgpool send as many statements as possible to
    // the standby.
    let config = format!(
        "backend_clustering_mode = 'streaming_replication'
        listen_addresses = '127.0.0.1'
        port = {port}
        pcp_listen_addresses = '127.0.0.1'
        pcp_port = {}
        socket_dir = '/tmp'
        unix_socket_directories = '/tmp'
        pcp_socket_dir = '/tmp'
        pid_file_name = '{path}/pid'
        logdir = '{path}'
        sr_check_user = 'postgres'
        load_balance_mode = on
        backend_hostname0 = '127.0.0.1'
        backend_port0 = {}
        backend_weight0 = 0
        backend_hostname1 = '127.0.0.1'
        backend_port1 = {}
        backend_weight1 = 1
        ",
        free_port(),
        backends[0],
        backends[1]
    );
    std::fs::write(folder.0.join("pgpool.conf"), config).unwrap();
    std::fs::write(folder.0.join("pcp.conf"), "").unwrap();
    // Run Pgpool in its own Linux namespaces, so that its workers and shared memory are cleaned up
    // when it exits.
    let line =
        format!("-ripf --kill-child /usr/sbin/pgpool -n -f {path}/pgpool.conf -F {path}/pcp.conf");
    let pgpool = Daemon::start("unshare", words(&line), folder.0.join("log")).await;
    let url = primary.url_at(&format!("127.0.0.1:{port}"));
    pgpool
        .until(async || query_at(&url, "SELECT 1").await.is_ok())
        .await;

    let _running = script(&url, "order:1", "echo; cat").await;
    let failing = "run order:2 --idempotent 1h --at-most-once false";
    assert_eq!(output(&mut distlock(&url, failing)).await.code, Some(1));
    for (line, key) in [("list", "order:1"), ("list --in-doubt", "order:2")] {
        let Ended { stdout, stderr, .. } = output(&mut distlock(&url, line)).await;
        assert!(stdout.contains(key), "{line}: {stdout} {stderr}");
    }
}

#[tokio::test]
async fn postgres_sessions_are_closed_cleanly() {
    let server = Postgres::start().await;
    server.run("CREATE DATABASE shop").await;
    let url = format!("postgres://postgres@{}/shop", server.address());
    for line in [
        "migrate",
        "run k true",
        "run k --wait 1 --idempotent 1h true",
        "list",
    ] {
        assert_eq!(output(&mut distlock(&url, line)).await.code, Some(0));
    }
    // Also test a command that waits for its lock, because it opens an extra connection for
    // notifications.
    let _holder = script(&url, "held", "echo; sleep 2").await;
    let waiter = output(&mut distlock(&url, "run held --wait 60 true")).await;
    assert_eq!((waiter.code, &*waiter.stderr), (Some(0), ""));
    let statistics = "SELECT sessions_abandoned FROM pg_stat_database
        WHERE datname = 'shop' AND numbackends = 0 AND sessions >= 4";
    eventually("the sessions' end", async || {
        !server.query(statistics).await.is_empty()
    })
    .await;
    assert_eq!(server.query(statistics).await, [[Some("0".to_owned())]]);
}
