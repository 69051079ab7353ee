//! Tests how many connections a lock manager opens, and what it does when it can't open any more.

use std::pin::pin;
use std::slice::from_ref;
use std::sync::{Arc, Barrier};
use std::time::Instant;

use distlock::store::{Lock, Renewed};
use distlock::{LockError, LockManager};
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, try_join_all};
use harness::eventually::{eventually, soon};
use harness::postgres::{Database, Pooler, Postgres};
use harness::proxy::{Proxy, Trip};
use tokio::runtime::Builder;
use tokio::sync::oneshot;
use tokio::task::spawn_blocking;

use super::{client, locks};
use crate::calls::{SHORT_TTL, hold, lock_and_release};
use crate::fixture::{LONG, TIMEOUT, builder};

/// Creates a user with a connection limit, and returns its URL and name.
pub(super) async fn limited(database: &Database, limit: i32) -> (String, String) {
    let role = format!("limited_{}", fastrand::u64(..));
    database.run(&distlock::postgres::migration("public")).await;
    database
        .run(&format!(
            "CREATE ROLE {role} LOGIN CONNECTION LIMIT {limit}; GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}"
        ))
        .await;
    (
        database.url().replace("postgres@", &format!("{role}@")),
        role,
    )
}

pub(super) async fn connections(database: &Database, role: &str) -> usize {
    database
        .query(&format!(
            "SELECT FROM pg_stat_activity WHERE usename = '{role}'"
        ))
        .await
        .len()
}

async fn burst(locks: &LockManager) {
    try_join_all((0..100).map(|key| {
        locks
            .lock(key.to_string())
            .run(async { Ok::<_, LockError>(()) })
    }))
    .await
    .unwrap();
}

/// The watchdog has up to two more connections.
#[tokio::test]
async fn only_requests_without_a_batch_open_spare_connections_if_the_size_and_the_limits_allow() {
    let database = Database::create().await;
    let save_large_results = async |locks: &LockManager| {
        let save = |_| {
            let request = locks.lock(fastrand::u64(..).to_string());
            let work = async { Ok::<_, LockError>("x".repeat(10_000)) };
            request.idempotent(LONG).name("report").run(work)
        };
        try_join_all((0..50).map(save)).await.unwrap();
    };

    let (url, role) = limited(&database, -1).await;
    let locks = builder(url).pool_size(2).build().await.unwrap();
    save_large_results(&locks).await;
    assert!(connections(&database, &role).await <= 4);

    // These limits were chosen for two processes.
    for (of_role, of_database) in [(10, -1), (-1, 10)] {
        let database = Database::create().await;
        let (url, role) = limited(&database, of_role).await;
        let limit = format!("ALTER DATABASE %I CONNECTION LIMIT {of_database}");
        let alter = format!("DO $$ BEGIN EXECUTE format('{limit}', current_database()); END $$");
        database.run(&alter).await;

        let locks = builder(url).build().await.unwrap();
        for _ in 0..3 {
            save_large_results(&locks).await;
        }
        assert!(connections(&database, &role).await <= 4);
    }

    let (url, role) = limited(&database, -1).await;
    let locks = builder(url).build().await.unwrap();
    burst(&locks).await;
    assert!(connections(&database, &role).await <= 4);

    eventually("the spare connections", async || {
        save_large_results(&locks).await;
        let count = connections(&database, &role).await;
        assert!(count <= 10, "{count} connections");
        count > 4
    })
    .await;
}

#[tokio::test]
async fn the_pool_respects_its_size_and_shrinks_when_idle() {
    let database = Database::create().await;
    let (url, role) = limited(&database, -1).await;
    let locks = builder(&url).pool_size(3).build().await.unwrap();
    burst(&locks).await;
    assert!((3..=5).contains(&connections(&database, &role).await));
    eventually("idle connections to close", async || {
        connections(&database, &role).await == 2
    })
    .await;
    assert!(matches!(
        builder(url).pool_size(0).build_lazy(),
        Err(LockError::InvalidOption {
            option: "pool_size",
            ..
        })
    ));
}

#[tokio::test]
async fn a_burst_of_calls_succeeds_even_if_the_server_allows_only_a_few_connections() {
    let database = Database::create().await;
    let locks = locks(&limited(&database, 4).await.0).await;
    for _ in 0..3 {
        burst(&locks).await;
    }
    let error = builder(limited(&database, 0).await.0)
        .build()
        .await
        .unwrap_err();
    assert!(
        error.is_transient() && error.to_string().contains("`pool_size`"),
        "{error}"
    );
}

#[tokio::test]
async fn the_pool_closes_a_connection_so_that_the_watchdog_can_reconnect() {
    let database = Database::create().await;
    let (url, role) = limited(&database, -1).await;
    let locks = builder(url).pool_size(4).build().await.unwrap();
    let guard = hold(locks.lock("k")).await;
    burst(&locks).await;
    database
        .run(&format!("ALTER ROLE {role} CONNECTION LIMIT 3"))
        .await;
    let of_watchdog = format!(
        "SELECT pid FROM pg_stat_activity WHERE usename = '{role}' ORDER BY backend_start OFFSET 1 LIMIT 1"
    );
    database
        .run(&format!("SELECT pg_terminate_backend(({of_watchdog}))"))
        .await;
    drop(guard);
    // Keep sending bursts of calls, so that the pool's other connections aren't closed for being
    // idle.
    eventually("the watchdog's release", async || {
        burst(&locks).await;
        locks.lock("k").acquire().await.is_ok()
    })
    .await;
}

#[rstest::rstest]
#[tokio::test]
#[ignore = "races a clock"]
async fn blocked_releases_do_not_use_up_the_connection_needed_for_renewals(
    #[values(-1, 8)] limit: i32,
) {
    let database = Database::create().await;
    let (locks, other) = (
        locks(&limited(&database, limit).await.0).await,
        client(&database.url()).await,
    );
    let blocked = try_join_all((0..15).map(|key| locks.lock(key.to_string()).acquire()))
        .await
        .unwrap();
    other
        .batch_execute("BEGIN; SELECT FROM distlock_locks FOR UPDATE")
        .await
        .unwrap();
    drop(blocked);
    let guard = hold(locks.lock("k").ttl(SHORT_TTL)).await;
    tokio::time::timeout(SHORT_TTL, guard.lease().lost())
        .await
        .unwrap_err();
}

#[tokio::test]
async fn a_tcp_proxy_is_not_mistaken_for_a_pooler() {
    let server = Postgres::options()
        .setting("default_transaction_isolation", "serializable")
        .start()
        .await;
    let proxy = Proxy::before_postgres(&server).await;
    let locks = locks(&server.url_at(&proxy.address())).await;
    lock_and_release(&locks, "k").await;
    let (_held, _waiter) = (
        hold(locks.lock("k")).await,
        tokio::spawn(locks.lock("k").wait(LONG).acquire()),
    );
    let listeners = "SELECT FROM pg_stat_activity WHERE query = 'LISTEN distlock'";
    eventually("a listener", async || {
        !server.query(listeners).await.is_empty()
    })
    .await;
}

/// A renewal must not keep waiting for a new connection once an existing connection becomes free,
/// because connecting over a slow link can use up most of the ttl. In this test, the new connection
/// never opens. The existing connection is kept busy with back-to-back requests, as it would be
/// during the cleanup of expired rows.
#[tokio::test]
#[ignore = "races a clock"]
async fn a_renewal_uses_a_freed_connection_instead_of_waiting_for_a_new_one() {
    let server = Postgres::start().await;
    let proxy = Proxy::before_postgres(&server).await;
    let url = server.url_at(&proxy.address());
    let locks = builder(url)
        .connect_timeout(10 * LONG)
        .build()
        .await
        .unwrap();
    locks.migrate().await.unwrap();
    let store = locks.store();
    let mut lock = Lock::new("k", "token", LONG);
    lock.timeout = 10 * LONG;
    // Make the next new connection hang. `client_encoding` only appears in a connection's startup
    // message.
    proxy.arm("client_encoding", 0, Trip::Silence);
    let reads = async {
        loop {
            store.result(lock).await.unwrap();
        }
    };
    let answer = |_, renewed: Result<_, _>| assert_eq!(renewed.unwrap(), Renewed::Lost);
    let renewal = soon("the renewal", store.renew(from_ref(&lock), &answer));
    tokio::select! {
        biased;
        () = reads => {}
        () = renewal => {}
    }
    proxy.tripped(1).await;
}

/// A full pooler queues a new session instead of rejecting it. Here, the session stays queued for
/// the rest of the test.
#[tokio::test]
#[ignore = "races a clock"]
async fn calls_use_the_open_connection_while_a_pooler_queues_a_new_one() {
    let server = Postgres::start().await;
    drop(locks(&server.url()).await);
    let pooler = Pooler::of_sessions(&server, 2).await;
    let builder = builder(server.url_at(&pooler.address())).connect_timeout(10 * LONG);
    let locks = builder.pool_size(4).build().await.unwrap();

    let guard = hold(locks.lock("k").ttl(SHORT_TTL)).await;
    let third_session = client(&server.url_at(&pooler.address())).await;
    let is_queued = tokio::time::timeout(TIMEOUT, third_session.simple_query("SELECT 1")).await;
    assert!(is_queued.is_err(), "the pooler isn't full");

    // The spawned task sends `status` requests back to back. These requests are never batched, so
    // they keep the open connection busy almost all the time.
    let reader = locks.clone();
    let steady_reads = tokio::spawn(async move { while reader.status("k").await.is_ok() {} });
    for _ in 0..20 {
        soon("another read", locks.status("k")).await.unwrap();
    }
    assert!(!steady_reads.is_finished());
    steady_reads.abort();

    // Keep making calls for a whole ttl, so that the lease would expire if it weren't renewed.
    let begin = Instant::now();
    while begin.elapsed() < SHORT_TTL {
        soon("the calls", burst(&locks)).await;
    }
    guard.lease().ensure_held().unwrap();
}

/// Each worker blocks its runtime while it has a request in flight, and there are more workers than
/// connections in the shared pool.
#[tokio::test]
async fn blocked_runtimes_do_not_tie_up_shared_connections() {
    let database = Database::create().await;
    let (url, role) = limited(&database, -1).await;
    let locks = builder(url).build().await.unwrap();
    let unblock = Arc::new(Barrier::new(9));
    let on_worker = |work: BoxFuture<'static, ()>| {
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        spawn_blocking(move || runtime.block_on(work))
    };
    let mut workers = Vec::new();
    for worker in 0..8 {
        let (locks, unblock) = (locks.clone(), unblock.clone());
        let (sent, was_sent) = oneshot::channel();
        workers.push(on_worker(Box::pin(async move {
            lock_and_release(&locks, &worker.to_string()).await;
            let mut request = pin!(locks.status("k"));
            let answered = request.as_mut().now_or_never();
            sent.send(()).unwrap();
            unblock.wait();
            if answered.is_none() {
                request.await.unwrap();
            }
        })));
        soon("a worker to get a connection", was_sent)
            .await
            .unwrap();
    }
    let last = on_worker(Box::pin(async move { burst(&locks).await }));
    soon("the calls of a further worker", last).await.unwrap();
    assert!(connections(&database, &role).await <= 11);
    spawn_blocking(move || unblock.wait()).await.unwrap();
    try_join_all(workers).await.unwrap();
}

/// The connection limit allows one connection for renewals, plus one or two that all workers have
/// to share for their calls.
#[rstest::rstest]
#[tokio::test]
async fn calls_on_many_runtimes_succeed_even_if_the_server_allows_only_a_few_connections(
    #[values(2, 3)] limit: i32,
) {
    let database = Database::create().await;
    let locks = locks(&limited(&database, limit).await.0).await;
    let all_done = Arc::new(tokio::sync::Barrier::new(8));
    let workers = (0..8).map(|worker| {
        let (locks, all_done) = (locks.clone(), all_done.clone());
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let work = async move {
            let calls = (0..20).map(|call| {
                let lock = locks.lock(format!("{worker}:{call}"));
                lock.run(async { Ok::<_, LockError>(()) })
            });
            let outcome = try_join_all(calls).await;
            // Keep the runtime alive, because shutting it down would free its connection.
            all_done.wait().await;
            outcome.unwrap();
        };
        spawn_blocking(move || runtime.block_on(work))
    });
    try_join_all(workers).await.unwrap();
    burst(&locks).await;
}
