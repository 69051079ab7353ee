//! Tests how Redlock handles servers that miss a lock request, receive it late, or can't vote on
//! it. A server votes for a caller by granting it the lock.

use tokio::runtime::Builder;

use super::*;

#[tokio::test]
#[ignore = "races a clock"]
async fn a_failed_attempt_leaves_no_lock_on_slow_servers() {
    let five = Five::start().await;
    let manager = over(&five.links).await;
    warm_up(&manager).await;
    for server in &five.servers[..3] {
        server.set_for(&redis_key("k"), ANOTHER, LONG * 5).await;
    }
    five.links.iter().for_each(Proxy::reset);
    sleep(Duration::from_millis(50)).await; // Give the client time to notice the reset.
    // Server 4 is slow to connect. Server 3 sets the lock, but its reply is lost, so the watchdog
    // has to release the lock there.
    five.links[4].delay(Way::Replies, Duration::from_millis(200));
    five.links[3].arm("PX", 0, Trip::LoseReply(Duration::ZERO));
    assert!(
        manager
            .lock("k")
            .acquire()
            .await
            .unwrap_err()
            .is_transient()
    );
    // Wait for the slow connection to be established, which takes a few round trips.
    sleep(Duration::from_secs(2)).await;
    is_free(&five.servers[3..], "k").await;
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_lock_that_reaches_a_server_after_the_release_is_removed() {
    let five = Five::start().await;
    let guard = hold(over(&five.links).await.lock("k").ttl(SHORT_TTL)).await;
    let (server, link) = (&five.servers[4], &five.links[4]);
    until_on_all(&five.servers, "k").await;
    let monitor = server.monitor().await;
    // A renewal has six words. The script that restores the lock has more.
    let is_repair = |command: &[u8]| {
        !command.starts_with(b"*6\r\n") && String::from_utf8_lossy(command).contains("{k}")
    };
    link.arm_when(is_repair, 0, Trip::Late(TIMEOUT / 2));
    server.del(&redis_key("k")).await;
    link.tripped(1).await;
    release(guard).await;
    eventually("the release", async || {
        monitor.count(&["\"del\"", "{k}"]).await > 0
    })
    .await;
}

/// The client never learns whether its unanswered request has arrived, so it can't prove that the
/// server doesn't have the lock. It must still restore the copy when a renewal doesn't find it.
#[tokio::test]
async fn a_lock_is_copied_again_to_a_server_whose_reply_was_lost() {
    let five = Five::start().await;
    let (server, link) = (&five.servers[4], &five.links[4]);
    link.arm("{k}", 0, Trip::LoseReply(Duration::ZERO));
    let _guard = hold(over(&five.links).await.lock("k").ttl(GATE_TTL)).await;
    link.tripped(1).await;

    // Delete the copy twice, because the resent request might restore it the first time.
    for _ in 0..2 {
        server.del(&redis_key("k")).await;
        until_on_all(&five.servers, "k").await;
    }
}

/// Some requests were sent from a runtime that is now idle. The servers have replied, but nothing
/// is reading the replies. The client must not conclude that those servers are unresponsive.
#[test]
#[ignore = "races a clock"]
fn an_idle_runtime_does_not_cause_servers_to_be_skipped() {
    let runtime = Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    let (five, manager) = runtime.block_on(async {
        let five = Five::start().await;
        let manager = over(&five.links).await;
        (five, manager)
    });
    let idle = Builder::new_current_thread().enable_all().build().unwrap();
    idle.block_on(warm_up(&manager));
    for link in &five.links[3..] {
        link.delay(Way::Replies, Duration::from_millis(100));
    }
    idle.block_on(async {
        manager
            .lock("idle")
            .acquire()
            .await
            .unwrap()
            .release()
            .await
            .unwrap();
    });
    five.links.iter().for_each(Proxy::pass);
    runtime.block_on(async {
        // Wait until the unread requests are old enough to make a server look unresponsive.
        sleep(Duration::from_millis(100)).await;
        eventually("all five votes", async || {
            let _guard = hold(manager.lock("k")).await;
            places(&five.servers, "k").await == [true; 5]
        })
        .await;
    });
    drop(idle);
}

#[tokio::test]
#[ignore = "races a clock"]
async fn releases_are_not_retried_on_a_server_that_rejected_the_lock() {
    let five = Five::start().await;
    let manager = over(&five.links).await;
    warm_up(&manager).await;
    five.links[4].delay(Way::Replies, Duration::from_millis(5));
    five.servers[4].readonly().await;
    let scripts = async || {
        five.servers[4]
            .calls()
            .await
            .get("evalsha")
            .copied()
            .unwrap_or(0)
    };
    let before = scripts().await;
    for number in 0..100 {
        manager
            .lock(format!("k{number}"))
            .acquire()
            .await
            .unwrap()
            .release()
            .await
            .unwrap();
    }
    // Wait long enough for several retries, in case the release is wrongly retried.
    sleep(Duration::from_secs(3)).await;
    let more = scripts().await - before;
    assert!(
        more <= 200,
        "{more} releases for 100 locks that it never had"
    );
}

#[tokio::test]
async fn locking_works_when_a_minority_of_servers_have_junk_in_the_lock_key() {
    let five = Five::start().await;
    let (one, two) = (over(&five.links).await, over(&five.links).await);
    five.servers[0].set(&redis_key("k"), "junk").await;
    let guard = one.lock("k").acquire().await.unwrap();
    let calls = [
        two.lock("k").wait(LONG),
        one.lock("k").retry(u32::MAX).backoff(fast_backoff()),
    ];
    let calls = calls.map(|request| {
        tokio::spawn(async { request.acquire().await.unwrap().release().await.unwrap() })
    });
    // Give both callers time to make several attempts.
    sleep(Duration::from_millis(500)).await;
    guard.release().await.unwrap();
    for call in calls {
        soon("the lock", call).await.unwrap();
    }
}

fn told(level: Level, server: &Server) -> usize {
    let about = events::logs_containing(level, &server.address());
    about
        .iter()
        .filter(|event| event.contains("a Redlock server is"))
        .count()
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_server_that_keeps_failing_causes_only_one_warning() {
    events::capture_logs();
    let mut servers = Vec::new();
    for number in 0..3 {
        let password = if number == 0 { "another" } else { "geheim" };
        let rules = format!("locker on >{password} resetkeys ~lock:* &lock:* +@all");
        servers.push(Server::options().user(&rules).start().await);
    }
    let urls = servers
        .iter()
        .map(|server| format!("redis://locker:geheim@{}", server.address()));
    let manager = base_builder()
        .redlock(urls)
        .command_timeout(2 * TIMEOUT)
        .build()
        .await
        .unwrap();
    let work = async || lock_and_release(&manager, "k").await;
    for _ in 0..30 {
        work().await;
        // Spread the calls over more than a second, because a failing server is only logged once it
        // has been failing for a second.
        sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(told(Level::WARN, &servers[0]), 1, "the wrong password");
    assert_eq!(
        (
            told(Level::WARN, &servers[1]),
            told(Level::INFO, &servers[0])
        ),
        (0, 0)
    );
    servers[0]
        .query::<()>(cmd("ACL").arg("SETUSER").arg("locker").arg(">geheim"))
        .await
        .unwrap();
    eventually("its vote to be told", || async {
        work().await;
        told(Level::INFO, &servers[0]) == 1
    })
    .await;
    servers[1].freeze();
    eventually("the frozen one to be told", || async {
        work().await;
        told(Level::WARN, &servers[1]) == 1
    })
    .await;
    servers[1].thaw();
    eventually("its vote to be told", || async {
        work().await;
        told(Level::INFO, &servers[1]) == 1
    })
    .await;
    assert_eq!(told(Level::WARN, &servers[0]), 1);
}

#[tokio::test]
async fn closed_idle_connections_do_not_fail_any_call() {
    let five = Five::start().await;
    let urls = five
        .servers
        .iter()
        .map(|server| format!("{}?protocol=resp2", server.url()));
    let manager = base_builder().redlock(urls).build().await.unwrap();
    for round in 0..5 {
        for server in &five.servers[..if round % 2 == 0 { 5 } else { 3 }] {
            server.kill_clients("normal").await;
        }
        let guard = manager.lock("k").acquire().await.unwrap();
        let body = async { Ok::<_, Failure>(()) };
        guard.lease().ensure_held().unwrap();
        drop(guard);
        is_free(&five.servers, "k").await;
        for server in &five.servers {
            server.kill_clients("normal").await;
        }
        manager.lock("run").run(body).await.unwrap();
    }
}

/// Tests a limitation that is documented in `docs/stores/redis.md`. If only three of five servers
/// hold a lock, the lock is lost when it expires early on one of them. After a renewal, this no
/// longer happens, because the renewal copies the lock to the other servers.
#[tokio::test]
#[ignore = "races a clock"]
async fn a_lock_on_three_of_five_servers_survives_one_expiring_early_only_after_a_renewal() {
    let five = Five::start().await;
    let (one, other) = (over(&five.links).await, over(&five.links).await);
    let by_three = async |key: &str, ttl| {
        let name = redis_key(key);
        join_all(
            five.servers[3..]
                .iter()
                .map(|server| server.set_for(&name, ANOTHER, TIMEOUT)),
        )
        .await;
        hold(one.lock(key).ttl(ttl)).await
    };
    let _renewed = by_three("renewed", SHORT_TTL).await;
    for server in &five.servers[3..] {
        eventually("a late vote", async || {
            server
                .get(&redis_key("renewed"))
                .await
                .is_some_and(|value| value != ANOTHER)
        })
        .await;
    }
    five.servers[0].del(&redis_key("renewed")).await;
    expect_busy(other.lock("renewed")).await;
    join_all(five.links[3..].iter().map(Proxy::refuse)).await;
    let fresh = by_three("fresh", FOREVER).await;
    join_all(five.links[3..].iter().map(Proxy::accept)).await;
    five.servers[0].del(&redis_key("fresh")).await;
    assert!(hold(other.lock("fresh")).await.lease().is_held() && fresh.lease().is_held());
}
