//! Tests that the client recovers from connections that break, hang, or lead to a demoted server.

use super::*;

/// With RESP3, the client is notified when a connection closes. With RESP2, it only finds out when
/// it sends the next command.
#[rstest]
#[tokio::test]
async fn a_closed_idle_connection_does_not_fail_any_request(
    #[values("", "?protocol=resp2")] query: &str,
    #[values(0, 1)] acks: u32,
) {
    let servers = followed(acks as usize, Server::options()).await;
    for _ in 0..3 {
        // Use a new lock manager each time. The previous one may be reconnecting in the background,
        // and a connection isn't idle during its handshake.
        let manager = builder(format!("{}{query}", servers[0].url())).replica_acks(acks);
        let manager = manager.build().await.unwrap();
        lock_and_release(&manager, "first").await;

        assert!(servers[0].kill_clients("normal").await > 0);
        let guard = manager.lock("k").acquire().await.unwrap();
        servers[0].kill_clients("normal").await;
        guard.release().await.unwrap();
        assert_eq!(servers[0].dbsize().await, 0);
    }
}

/// The connection stops responding, which makes one call with a short timeout fail. After a pause,
/// the next call must succeed.
#[tokio::test]
#[ignore = "races a clock"]
async fn a_connection_that_went_silent_does_not_fail_later_calls() {
    const COMMAND_TIMEOUT: Duration = Duration::from_secs(2);
    let server = Server::start().await;
    let link = Proxy::start(&server).await;
    let manager = builder(link.url()).command_timeout(COMMAND_TIMEOUT);
    let manager = manager.build().await.unwrap();

    // Retry the whole scenario, because on a slow machine even the new connection can time out.
    eventually("a call right after the silence", async || {
        drop(hold(manager.lock("before").wait(LONG)).await);
        link.forget();
        let impatient = manager.lock("short").ttl(COMMAND_TIMEOUT / 2);
        impatient.acquire().await.unwrap_err();

        // Give the watchdog time to replace its own connection, and the circuit breaker time to
        // close.
        sleep(3 * COMMAND_TIMEOUT).await;
        manager.lock("after").acquire().await.is_ok()
    })
    .await;
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_lease_survives_a_stuck_handshake() {
    let server = Server::start().await;
    let link = Proxy::start(&server).await;
    let manager = builder(link.url())
        .command_timeout(TIMEOUT)
        .build()
        .await
        .unwrap();
    let _guard = hold(manager.lock("k").ttl(2 * SHORT_TTL)).await;
    link.arm("hello", 0, Trip::Silence);
    link.reset();
    link.tripped(1).await;
    until_renewed(&server, "k").await;
}

#[tokio::test]
#[ignore = "races a clock"]
async fn cancelled_calls_do_not_cancel_a_reconnect() {
    let (_server, link, manager) = proxied_fail_fast().await;
    link.reset();
    eventually("a call over a new connection", async || {
        link.arm("hello", 0, Trip::Late(TIMEOUT * 3 / 5));
        matches!(
            tokio::time::timeout(TIMEOUT * 2 / 5, manager.lock("k").acquire()).await,
            Ok(Ok(_))
        )
    })
    .await;
}

/// The client caches a connection failure for longer than all of this test's retries take together.
/// If the retries used the cached error, they would all fail.
#[tokio::test]
#[ignore = "races a clock"]
async fn one_failed_connect_does_not_use_up_all_retries() {
    let (_server, link, manager) = proxied_fail_fast().await;
    link.arm("hello", 0, Trip::Reset);
    link.reset();
    let backoff = Backoff::new(Duration::from_millis(4), Duration::from_millis(4)).unwrap();
    drop(
        manager
            .lock("k")
            .retry(3)
            .backoff(backoff)
            .acquire()
            .await
            .unwrap(),
    );
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_release_does_not_wait_for_the_connect_timeout() {
    let server = Server::start().await;
    let link = Proxy::start(&server).await;
    let manager = builder(link.url())
        .connect_timeout(FOREVER)
        .command_timeout(TIMEOUT)
        .build()
        .await
        .unwrap();
    let call = Call::holding_with_outcome(&manager, "k", FOREVER, Ok(7)).await;
    link.blackhole();
    link.reset();
    assert_eq!(call.finished().await.unwrap(), 7);
}

#[tokio::test]
#[ignore = "races a clock"]
async fn resending_a_script_does_not_restart_its_timeout() {
    let (server, link, manager) = proxied_fail_fast().await;
    let guard = hold(manager.lock("k")).await;
    server.flush_scripts().await;
    link.delay(Way::Replies, TIMEOUT * 4 / 5);
    assert!(guard.release().await.unwrap_err().is_transient());
}

/// Reconnects to a server that returns `READONLY` are rate-limited, just as they are for a server
/// that refuses connections.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_demoted_server_does_not_cause_a_connection_storm() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    server.readonly().await;
    let before = server.connections_received().await;
    let begin = Instant::now();
    let mut callers = tokio::task::JoinSet::new();
    for caller in 0..16 {
        let manager = manager.clone();
        callers.spawn(async move {
            let mut calls = 0_u64;
            while begin.elapsed() < Duration::from_secs(3) {
                let request = manager.lock(format!("{caller}")).retry(3);
                assert!(request.acquire().await.unwrap_err().is_transient());
                calls += 1;
            }
            calls
        });
    }
    let calls: u64 = callers.join_all().await.into_iter().sum();
    let made = server.connections_received().await - before;
    let seconds = begin.elapsed().as_secs() + 1;
    // The client reconnects to such a server at most once every 25 ms, or 40 times per second.
    assert!(
        made < 40 * seconds,
        "{made} connections in {seconds} s, for {calls} calls of 4 attempts"
    );
}

#[tokio::test]
async fn the_login_and_database_are_restored_after_a_restart() {
    let server = Server::options()
        .user(&format!("{} +select", acl::documented_acl()))
        .start()
        .await;
    let manager = connect(&format!("{}/3", acl::url(&server))).await;
    for _ in 0..3 {
        server.restart().await;
        let _guards = join_all((0..50).map(|key| hold(manager.lock(key.to_string())))).await;
        assert!(
            server.connections_received().await < 25,
            "the calls share a connection"
        );
        assert!(
            server
                .info("keyspace")
                .await
                .unwrap()
                .contains("db3:keys=50,")
        );
    }
}

/// A managed Redis service fails over by pointing its DNS name at the promoted replica, which has a
/// copy of the lock. The old primary becomes a replica, but its connections stay open.
#[tokio::test]
#[ignore = "races a clock"]
async fn a_lease_survives_a_dns_failover() {
    let (old, new) = (Server::start().await, Server::start().await);
    let name = Proxy::start(&old).await;
    let manager = connect(&name.url()).await;
    let call = Call::holding(&manager, "k", SHORT_TTL).await;
    let value = old.get(&redis_key("k")).await.unwrap();
    new.set_for(&redis_key("k"), &value, SHORT_TTL).await;
    name.lead_to(&new);
    old.readonly().await;
    until_renewed(&new, "k").await;
    let guard = manager
        .lock("another")
        .retry(100)
        .backoff(fast_backoff())
        .acquire()
        .await
        .unwrap();
    assert!(
        new.exists(&redis_key("another")).await,
        "a lock was taken elsewhere"
    );
    guard.release().await.unwrap();
    call.finished().await.unwrap();
    assert!(!new.exists(&redis_key("k")).await);
}
