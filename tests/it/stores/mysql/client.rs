//! Tests which server the MySQL client connects to, how it opens and closes connections, and what
//! it sends.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, Instant};

use futures_util::future::{join_all, try_join_all};
use harness::proxy::{Proxy, Way};
use harness::server::free_port;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tracing::Level;

use super::*;
use crate::calls::release;
use crate::events;
use crate::fixture::LONG;

const WITHOUT_TLS: &str = "--loose-tls-version= --loose-skip-ssl";

/// Returns the URL of a proxy that calls `change` to edit each client packet. `change` also
/// receives the packet's sequence number.
async fn editing(server: &Mysql, change: impl Fn(u8, &mut [u8]) + Send + Sync + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = server.url_at(&listener.local_addr().unwrap().to_string()) + "?ssl-mode=DISABLED";
    let (address, change) = (server.address(), Arc::new(change));
    tokio::spawn(async move {
        loop {
            let (mut requests, mut to_client) = listener.accept().await.unwrap().0.into_split();
            let (mut replies, mut to_server) =
                TcpStream::connect(&address).await.unwrap().into_split();
            tokio::spawn(async move { tokio::io::copy(&mut replies, &mut to_client).await });
            let change = change.clone();
            tokio::spawn(async move {
                while let Ok(header) = requests.read_u32_le().await {
                    let mut packet = vec![0; header as usize & 0xFF_FFFF];
                    requests.read_exact(&mut packet).await?;
                    change(header.to_le_bytes()[3], &mut packet);
                    to_server
                        .write_all(&[&header.to_le_bytes(), &packet[..]].concat())
                        .await?;
                }
                std::io::Result::Ok(())
            });
        }
    });
    url
}

/// Replaces a string with another of the same length. Returns whether it was found.
fn replace(packet: &mut [u8], old: &str, new: &str) -> bool {
    let places: Vec<_> = (0..packet.len())
        .filter(|at| packet[*at..].starts_with(old.as_bytes()))
        .collect();
    for at in &places {
        packet[*at..][..new.len()].copy_from_slice(new.as_bytes());
    }
    !places.is_empty()
}

async fn status(server: &Mysql, name: &str) -> u64 {
    server
        .query(&format!("SHOW GLOBAL STATUS LIKE '{name}'"))
        .await[0][1]
        .parse()
        .unwrap()
}

#[tokio::test]
#[ignore = "races a clock"]
async fn the_client_never_fails_over_to_a_host_that_was_writable_alongside_the_primary() {
    events::capture_logs();
    let (primary, replica) = tokio::join!(Mysql::start(""), Mysql::start(""));
    drop((connect(&primary.url()).await, connect(&replica.url()).await));
    let slow = Proxy::start_before(primary.address(), free_port()).await;
    slow.delay(Way::Replies, TIMEOUT / 2);
    let locks = builder(primary.url_at(&format!("{},{}", slow.address(), replica.address())))
        .build()
        .await
        .unwrap();
    slow.pass();
    pay(&locks, "order", 1).await.unwrap();
    assert_eq!(primary.entries("").await, [("order".to_owned(), "result")]);

    let findings = locks.diagnose().await;
    let names_it = |finding: &distlock::Finding| finding.found.contains(&replica.address());
    assert!(
        findings
            .iter()
            .any(|finding| finding.severity == Severity::Error && names_it(finding)),
        "{findings:?}"
    );
    assert_eq!(
        events::logs_containing(
            Level::WARN,
            &format!("{}, which was accepting writes", replica.address())
        )
        .len(),
        1
    );

    primary.run("SET GLOBAL read_only = 1").await;
    eventually("the refusal", async || {
        pay(&locks, "order", 2)
            .await
            .unwrap_err()
            .to_string()
            .contains("won't fail over")
    })
    .await;
    assert_eq!(replica.entries("").await, []);
}

#[tokio::test]
async fn calls_to_the_second_host_fail_while_the_first_is_also_writable() {
    let (first, second) = tokio::join!(Mysql::start(""), Mysql::start(""));
    first.run("SET GLOBAL read_only = 1").await;
    let locks = connect(&first.url_at(&format!("{},{}", first.address(), second.address()))).await;
    for is_read_only in [false, true] {
        first
            .run(&format!("SET GLOBAL read_only = {is_read_only}"))
            .await;
        // `diagnose` makes the lock manager check all hosts immediately.
        locks.diagnose().await;
        eventually("the survey", async || {
            locks.status("k").await.is_ok() == is_read_only
        })
        .await;
    }
}

/// Commits on the old primary hang, because they wait for an acknowledgement from a replica that
/// doesn't exist. This simulates the primary of a replication group that has lost its majority.
#[tokio::test]
#[ignore = "races a clock"]
async fn a_mariadb_primary_that_cannot_commit_does_not_block_a_failover() {
    let (old, new) = tokio::join!(Mysql::start("--log-bin=log"), Mysql::start(""));
    drop((connect(&old.url()).await, connect(&new.url()).await));
    new.run("SET GLOBAL read_only = 1").await;
    let url = old.url_at(&format!("{},{}", old.address(), new.address()));
    let locks = builder(url)
        .connect_timeout(3 * TIMEOUT)
        .command_timeout(3 * TIMEOUT)
        .build_lazy()
        .unwrap();
    release(hold(locks.lock("before").wait(LONG)).await).await;
    old.run("SET GLOBAL rpl_semi_sync_master_timeout = 600000, rpl_semi_sync_master_enabled = 1")
        .await;
    new.run("SET GLOBAL read_only = 0").await;
    // `diagnose` makes the lock manager check all hosts immediately.
    locks.diagnose().await;
    old.kill();
    let _held = hold(locks.lock("after").wait(LONG)).await;
    assert_eq!(new.entries("").await, [("after".to_owned(), "holds")]);
}

/// Only one node is a real Galera node. A plain server stands in for the rest of the cluster.
#[tokio::test]
async fn a_galera_node_without_a_quorum_is_skipped_in_favor_of_the_next_host() {
    let port = free_port();
    let flags = format!(
        "--wsrep-on=1 --wsrep-provider=/usr/lib/galera/libgalera_smm.so --binlog-format=ROW \
         --wsrep-cluster-address=gcomm:// --wsrep-node-address=127.0.0.1:{port} \
         --wsrep-provider-options=gmcast.listen_addr=tcp://127.0.0.1:{port};gcache.size=8M"
    );
    let (node, healthy) = tokio::join!(Mysql::start(&flags), Mysql::start(""));
    drop((connect(&node.url()).await, connect(&healthy.url()).await));
    let url = node.url_at(&format!("{},{}", node.address(), healthy.address()));
    healthy.run("SET GLOBAL read_only = 1").await;
    let old = connect(&url).await;
    lock_and_release(&old, "before").await;

    // Make the node lose its quorum by pointing it at a cluster that doesn't exist.
    let nowhere = format!("gcomm://127.0.0.1:{}?pc.wait_prim=no", free_port());
    node.run(&format!("SET GLOBAL wsrep_cluster_address = '{nowhere}'"))
        .await;
    healthy.run("SET GLOBAL read_only = 0").await;
    // `diagnose` makes the lock manager check all hosts immediately.
    old.diagnose().await;
    let _held = [
        hold(old.lock("old").wait(LONG)).await,
        hold(builder(url).build().await.unwrap().lock("new")).await,
    ];
    assert_eq!(healthy.entries("").await.len(), 2);
}

#[tokio::test]
async fn doctor_warns_about_hosts_that_would_be_unusable_after_a_failover() {
    // Disable the binary log, which MySQL enables by default, because `doctor` would otherwise need
    // permission to list the replicas.
    let (primary, replica) = tokio::join!(Mysql::start("--skip-log-bin"), Mysql::start(""));
    replica.run("SET GLOBAL read_only = 1").await;
    let hosts = [
        primary.address(),
        replica.address(),
        format!("127.0.0.1:{}", free_port()),
    ];
    let locks = connect(&primary.url_at(&hosts.join(","))).await;
    let warned_of = async || {
        let mut findings = locks.diagnose().await;
        findings.retain(|finding| finding.severity == Severity::Warning);
        hosts
            .each_ref()
            .map(|host| findings.iter().any(|finding| finding.found.contains(host)))
    };
    assert_eq!(warned_of().await, [false, false, true]);
    replica.run("ALTER USER app IDENTIFIED BY 'rotated'").await;
    assert_eq!(warned_of().await, [false, true, true]);

    // The second server doesn't replicate, so a failover to it would repeat finished work.
    let findings = locks.diagnose().await;
    assert!(
        findings.iter().any(|finding| finding
            .found
            .contains("may not have any of the saved results")),
        "{findings:?}"
    );
}

/// distlock only considers a replica promoted if the replica has stopped replicating and has since
/// accepted writes of its own. Processes that are already running keep using the primary.
#[tokio::test]
async fn a_new_process_rejects_the_primary_if_a_mariadb_replica_seems_to_have_been_promoted() {
    let (primary, replica) = tokio::join!(
        Mysql::start("--log-bin=changes --server-id=1"),
        Mysql::start("--log-bin=changes --server-id=2")
    );
    replica.follow(&primary).await;
    let url = primary.url_at(&format!("{},{}", primary.address(), replica.address()));
    let running = connect(&url).await;
    eventually("the table to replicate", async || {
        !replica.query("SHOW TABLES FROM shop").await.is_empty()
    })
    .await;

    // `diagnose` makes the lock manager check the other host immediately.
    let status = async |locks: &LockManager| {
        locks.diagnose().await;
        locks.status("k").await
    };
    let new_process = || builder(&url).build_lazy().unwrap();
    status(&running).await.unwrap();

    for change in ["STOP SLAVE", "START SLAVE; CREATE DATABASE reports"] {
        replica.run(change).await;
        status(&new_process()).await.unwrap();
    }

    replica.run("STOP SLAVE; CREATE DATABASE archive").await;
    status(&running).await.unwrap();
    let error = status(&new_process()).await.unwrap_err().to_string();
    assert!(error.contains("was promoted"), "{error}");
}

#[tokio::test]
async fn the_client_does_not_fall_back_to_the_next_host_if_the_primary_rejects_its_login() {
    let (primary, replica) = tokio::join!(Mysql::start(""), Mysql::start(""));
    primary.run("ALTER USER app IDENTIFIED BY 'rotated'").await;
    let error =
        refusal(primary.url_at(&format!("{},{}", primary.address(), replica.address()))).await;
    assert!(error.contains("Access denied"), "{error}");
}

#[tokio::test]
async fn mutual_exclusion_holds_behind_a_proxy_and_on_an_old_server() {
    const CLIENT_FOUND_ROWS: u8 = 2;
    let server = Mysql::start("").await;
    let url = editing(&server, |number, login| {
        login[0] |= if number == 1 { CLIENT_FOUND_ROWS } else { 0 }
    })
    .await;
    let managers = join_all([&url; 4].map(|url| connect(url))).await;
    for key in 0..20 {
        let outcomes = join_all(
            managers
                .iter()
                .map(|locks| locks.lock(key.to_string()).acquire()),
        )
        .await;
        assert_eq!(outcomes.iter().flatten().count(), 1, "{outcomes:?}");
    }

    let old = editing(&server, |_, query| {
        _ = replace(query, "SKIP LOCKED", "SKIP_LOCKED");
    })
    .await;
    // The server's version is recent enough for `SKIP LOCKED`, so the error points to a proxy as
    // the likely cause.
    let error = refusal(old.clone()).await;
    assert!(
        error.contains("SKIP_LOCKED") && error.contains("a proxy, it must forward"),
        "{error}"
    );
    builder(old)
        .build_lazy()
        .unwrap()
        .lock("k")
        .acquire()
        .await
        .unwrap_err();
}

#[tokio::test]
async fn an_uncontended_call_takes_two_round_trips_unless_the_clock_has_jumped() {
    // Disable prepared statements, because the proxy fakes the clock jump by editing the SQL text.
    let server = Mysql::start("--max-prepared-stmt-count=0").await;
    let state = Arc::new((AtomicUsize::new(0), AtomicBool::new(false)));
    let (requests, has_jumped) = &*state;
    let shared = state.clone();
    let url = editing(&server, move |_, query| {
        // Count the requests that contain `key`, which is sent in hex.
        shared
            .0
            .fetch_add(replace(query, "x'6b6579'", "x'6b6579'").into(), SeqCst);
        replace(
            query,
            "1970-01-01",
            if shared.1.load(SeqCst) {
                "1969-01-01"
            } else {
                "1970-01-01"
            },
        );
    })
    .await;
    let (locks, other) = (connect(&url).await, connect(&url).await);
    // Retry, because on a slow machine the client's estimate of the server's clock may be wrong,
    // which costs extra round trips.
    eventually("two round trips", async || {
        requests.store(0, SeqCst);
        lock_and_release(&locks, "key").await;
        requests.load(SeqCst) == 2
    })
    .await;
    for (is_at_most_once, round_trips) in [(false, 2), (true, 4)] {
        eventually("the round trips of an idempotent call", async || {
            requests.store(0, SeqCst);
            let request = locks.lock("key").idempotent(LONG).name("work");
            let work = async { Ok::<_, distlock::LockError>(1) };
            if is_at_most_once {
                request.at_most_once().run(work).await
            } else {
                request.run(work).await
            }
            .unwrap();
            let count = requests.load(SeqCst);
            locks.forget("key").await.unwrap();
            count == round_trips
        })
        .await;
    }
    has_jumped.store(true, SeqCst);
    let _held = locks.lock("key").acquire().await.unwrap();
    other.status("key").await.unwrap();
    assert!(other.lock("key").acquire().await.unwrap_err().is_busy());
}

#[tokio::test]
async fn a_write_that_waits_for_a_connection_still_takes_one_round_trip() {
    let server = Mysql::start("--max-prepared-stmt-count=0").await;
    let requests = Arc::new(AtomicUsize::new(0));
    let count = requests.clone();
    let url = editing(&server, move |_, query| {
        // The two literals below are the strings `key` and `slow` in hex.
        count.fetch_add(replace(query, "x'6b6579'", "x'6b6579'").into(), SeqCst);
        if replace(query, "x'736c6f77'", "x'736c6f77'") {
            // This blocking sleep stalls every connection through the proxy, which delays the next
            // login.
            std::thread::sleep(Duration::from_millis(300));
        }
    })
    .await;
    // Retry, because on a slow machine the client's estimate of the server's clock may be wrong,
    // which costs extra round trips.
    eventually("one round trip", async || {
        let locks = connect(&url).await;
        let guard = locks.lock("key").acquire().await.unwrap();
        requests.store(0, SeqCst);
        let ((), released) = tokio::join!(lock_and_release(&locks, "slow"), guard.release());
        released.unwrap();
        requests.load(SeqCst) == 1
    })
    .await;
}

#[tokio::test]
async fn a_prepared_write_takes_one_round_trip_unless_the_clock_has_jumped() {
    const COM_STMT_PREPARE: u8 = 0x16;
    for epoch in ["1970-01-01", "1969-01-01"] {
        let server = Mysql::start("").await;
        let url = editing(&server, move |_, packet| {
            if packet.first() == Some(&COM_STMT_PREPARE) {
                replace(packet, "1970-01-01", epoch);
            }
        })
        .await;
        let locks = connect(&url).await;
        // A write is resent if the client's estimate of the server's time was wrong.
        let expected = if epoch == "1970-01-01" { 2 } else { 4 };
        eventually(epoch, async || {
            let before = status(&server, "Com_stmt_execute").await;
            for _ in 0..10 {
                lock_and_release(&locks, "key").await;
            }
            status(&server, "Com_stmt_execute").await - before == 10 * expected
        })
        .await;
    }
}

#[tokio::test]
async fn the_client_closes_connections_cleanly_and_backs_off_after_a_rejected_login() {
    let server = Mysql::start(WITHOUT_TLS).await;
    // Count only the log lines about the `app` user, because the test's own connections don't close
    // cleanly.
    let aborted = || {
        server
            .log()
            .lines()
            .filter(|line| line.contains("Aborted") && line.contains("'app'"))
            .count()
    };
    let before = status(&server, "Aborted_connects").await;
    for _ in 0..5 {
        let locks = connect(&server.url()).await;
        try_join_all((0..9).map(async |key| pay(&locks, &key.to_string(), 1).await))
            .await
            .unwrap();
        locks.shutdown(LONG).await;
        eventually("the end of the sessions", async || {
            server.sessions().await.is_empty()
        })
        .await;
    }
    assert_eq!(
        (status(&server, "Aborted_connects").await, aborted()),
        (before, 0),
        "{}",
        server.log()
    );

    let (locks, begin) = (
        builder(server.url().replace("secret", "old"))
            .build_lazy()
            .unwrap(),
        Instant::now(),
    );
    for _ in 0..50 {
        assert!(
            locks
                .lock("k")
                .acquire()
                .await
                .unwrap_err()
                .to_string()
                .contains("Access denied")
        );
    }
    // Each rejected login increments `Aborted_connects`. So does an aborted handshake, so the upper
    // bound would also catch a client that aborts a handshake before each login.
    let refused = status(&server, "Aborted_connects").await - before;
    assert!(
        (1..=begin.elapsed().as_secs() + 1).contains(&refused),
        "{refused}"
    );
}

#[tokio::test]
async fn unbatched_writes_use_prepared_statements_if_the_server_allows_it() {
    let server = Mysql::start("").await;
    for limit in [100, 0] {
        server
            .run(&format!("SET GLOBAL max_prepared_stmt_count = {limit}"))
            .await;
        let before = status(&server, "Com_stmt_execute").await;
        let (locks, other) = (connect(&server.url()).await, connect(&server.url()).await);
        for number in 0..100 {
            let key = format!("'ä\\{limit}:{number}");
            let guard = hold(locks.lock(&key)).await;
            assert!(other.lock(&key).acquire().await.unwrap_err().is_busy());
            release(guard).await;
            assert_eq!(pay(&locks, &key, number).await.unwrap(), number);
            assert_eq!(pay(&other, &key, u64::MAX).await.unwrap(), number);
        }
        let executed = status(&server, "Com_stmt_execute").await - before;
        assert_eq!(executed > 0, limit > 0, "{executed}");
    }
}

/// While a lock is held, the client keeps its connection open, because the server might be at its
/// connection limit by the time the client tried to reconnect.
#[tokio::test]
async fn a_connection_stays_open_only_while_a_lock_is_held() {
    let server = Mysql::start("").await;
    let holder = connect(&server.url()).await;
    let guard = hold(holder.lock("held").ttl(10 * LONG)).await;
    let proxy = Proxy::start_before(server.address(), free_port()).await;
    let idle = connect(&server.url_at(&proxy.address())).await;
    lock_and_release(&idle, "k").await;

    server.run("ALTER USER app ACCOUNT LOCK").await;
    eventually("the idle connections to close", async || {
        proxy.open_connections() == 0
    })
    .await;
    guard.release().await.unwrap();

    server.run("ALTER USER app ACCOUNT UNLOCK").await;
    release(hold(idle.lock("k")).await).await;
}

#[tokio::test]
async fn calls_queue_at_the_connection_limit() {
    let server = Mysql::start("").await;
    server
        .run("ALTER USER app WITH MAX_USER_CONNECTIONS 1")
        .await;
    server
        .run(concat!(
            "USE shop;",
            include_str!("../../../../distlock-runtime/src/builtin/mysql/table.sql")
        ))
        .await;
    let locks = connect(&server.url()).await;
    let task = async |task| {
        for call in 0..10 {
            pay(&locks, &format!("{task}:{call}"), 1).await.unwrap();
        }
    };
    join_all((0..20).map(task)).await;
}

#[tokio::test]
async fn an_uncommitted_row_does_not_affect_calls_for_other_keys() {
    let server = Mysql::start("").await;
    pay(&connect(&server.url()).await, "deleted", 1)
        .await
        .unwrap();
    let inserted =
        "INSERT INTO shop.distlock_records VALUES ('', 'inserted', 1, 0, 0, 'record 1\\n')";
    let _session = server
        .run(&format!("BEGIN; {inserted}; DELETE FROM shop.distlock_records WHERE prefix = '' AND name = 'deleted'"))
        .await;
    // Count the inserts for the two keys whose rows are uncommitted. The first counter is for
    // inserts that are sent alone, and the second is for inserts in a batch.
    let inserts = Arc::new([AtomicUsize::new(0), AtomicUsize::new(0)]);
    let counted = inserts.clone();
    let url = editing(&server, move |_, query| {
        let query = String::from_utf8_lossy(query);
        let is_stuck = ["x'696e736572746564'", "x'64656c65746564'"]
            .iter()
            .any(|name| query.contains(name));
        if is_stuck && query.contains("INSERT") {
            counted[usize::from(query.contains("COMMITTED") || query.contains("; COMMIT"))]
                .fetch_add(1, SeqCst);
        }
    })
    .await;
    for round in 0..5 {
        // Use a new lock manager each time, so that it hasn't seen either of the uncommitted rows.
        let locks = connect(&url).await;
        let others =
            try_join_all((0..20).map(|key| locks.lock(format!("{round}:{key}")).acquire()));
        let stuck = join_all(["inserted", "deleted"].map(|key| locks.lock(key).acquire()));
        tokio::select! {
            biased;
            guards = others => drop(try_join_all(guards.unwrap().into_iter().map(distlock::LockGuard::release)).await.unwrap()),
            () = async { stuck.await; std::future::pending::<()>().await } => {}
        }
    }
    let waits = status(&server, "Innodb_row_lock_waits").await;
    let [alone, in_batch] = inserts.each_ref().map(|count| count.load(SeqCst) as u64);
    assert!(
        in_batch > 0 && waits <= alone,
        "{waits} waits for {alone} lone inserts and {in_batch} batches"
    );
}

#[tokio::test]
async fn writes_commit_even_if_the_connection_starts_in_a_transaction() {
    let server = Mysql::start("").await;
    connect(&server.url()).await;
    // Create an ordinary user, because the server skips `init_connect` for administrators.
    let setup = "CREATE USER plain; GRANT SELECT, INSERT, UPDATE, DELETE ON shop.* TO plain; \
        SET GLOBAL init_connect = 'START TRANSACTION', GLOBAL completion_type = 'CHAIN'";
    server.run(setup).await;
    let url = format!("mysql://plain@/shop?socket={}", server.socket());
    for value in [1, 2] {
        let locks = builder(&url).build().await.unwrap();
        assert_eq!(pay(&locks, "order", value).await.unwrap(), 1);
        locks.shutdown(LONG).await;
    }
}

#[tokio::test]
async fn a_write_with_a_wrong_estimate_of_the_server_time_does_not_affect_the_rest_of_its_batch() {
    const KEYS: usize = 40;
    let server = Mysql::start("--max-prepared-stmt-count=0").await;
    let state = Arc::new((std::sync::Mutex::new([0; KEYS]), AtomicBool::new(false)));
    let (requests, was_mixed) = &*state;
    let shared = state.clone();
    let url = editing(&server, move |_, query| {
        // Some writes include the client's estimate of the server's time. Corrupt that estimate.
        if replace(query, " BETWEEN 1", " BETWEEN 9") && replace(query, " OR n", " OR n") {
            shared.1.store(true, SeqCst);
        }
        for (key, count) in shared.0.lock().unwrap().iter_mut().enumerate() {
            let literal = format!("x'6b3{}3{}'", key / 10, key % 10);
            *count += usize::from(replace(query, &literal, &literal));
        }
    })
    .await;
    let locks = connect(&url).await;
    let cycles = async |key: usize| {
        // Stagger the calls, so that a batch mixes writes that include an estimate of the server's
        // time with writes that don't.
        tokio::time::sleep(Duration::from_micros(200) * u32::try_from(key).unwrap()).await;
        lock_and_release(&locks, &format!("k{key:02}")).await;
    };
    eventually("a batch with both kinds of writes", async || {
        *requests.lock().unwrap() = [0; KEYS];
        join_all((0..KEYS).map(cycles)).await;
        was_mixed.load(SeqCst)
    })
    .await;
    // The acquisition and the release each need three requests: a write with the wrong time, a
    // read, and a second write. A sweep may add one more request for a key.
    let requests = *requests.lock().unwrap();
    assert!(requests.iter().all(|count| *count <= 7), "{requests:?}");
}

#[tokio::test]
async fn a_permanent_server_error_is_reported_without_a_flood_of_logins() {
    let server = Mysql::start(WITHOUT_TLS).await;

    // Cause two errors: a discarded tablespace, and error 1105, which stands in for any error that
    // distlock doesn't recognize.
    let discard = "ALTER TABLE shop.distlock_records DISCARD TABLESPACE";
    let signal = "USE shop; CREATE TABLE intact LIKE distlock_records; DROP TABLE distlock_records; \
        CREATE FUNCTION fails() RETURNS INT DETERMINISTIC BEGIN \
        SIGNAL SQLSTATE 'HY000' SET MYSQL_ERRNO = 1105; RETURN 1; END; \
        CREATE VIEW distlock_records AS SELECT * FROM intact WHERE fails() WITH CHECK OPTION";
    let mut cases = Vec::new();
    for (damage, code) in [(discard, "(1814)"), (signal, "(1105)")] {
        let proxy = Proxy::start_before(server.address(), free_port()).await;
        let locks = connect(&server.url_at(&proxy.address())).await;
        cases.push((damage, code, proxy, locks));
    }

    for (damage, code, proxy, locks) in cases {
        server.run(damage).await;
        let before = proxy.connections();
        let begin = Instant::now();
        let request = locks.lock("k").retry(2);
        let error = pay_at_most_once(request).await.unwrap_err();
        assert!(error.to_string().contains(code), "{error}");

        // The limit leaves room for logins from the circuit breaker's pings and from the cleanup.
        // Both pause between attempts, so they only add a few.
        let logins = proxy.connections() - before;
        assert!(logins <= 50 * (begin.elapsed().as_secs() + 1), "{logins}");
    }
}

async fn pay_at_most_once(request: distlock::LockRequest) -> Result<u32, distlock::LockError> {
    let request = request.idempotent(LONG).name("work").at_most_once();
    Box::pin(request.run(async { Ok(1) })).await
}

#[tokio::test]
async fn the_first_call_succeeds_after_the_server_closes_all_connections() {
    let server = Mysql::start(WITHOUT_TLS).await;
    let locks = connect(&server.url()).await;

    for call in ["status", "acquire"] {
        let keys: Vec<_> = (0..20).map(|key| format!("{call}:{key}")).collect();
        try_join_all(keys.iter().map(|key| pay(&locks, key, 1)))
            .await
            .unwrap();
        server.disconnect().await;

        match call {
            "status" => drop(locks.status("k").await.unwrap()),
            _ => drop(locks.lock("k").retry(0).acquire().await.unwrap()),
        }
    }
}
