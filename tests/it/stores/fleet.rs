//! Tests how much load scheduled jobs and leader election standbys put on Redis and PostgreSQL.

use std::future::pending;
use std::time::{Duration, Instant};

use distlock::{LockError, LockManager, Schedule};
use harness::eventually::{eventually, soon};
use harness::proxy::{Proxy, Trip};
use harness::server::Server;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::calls::{SHORT_TTL, hold, lock_and_release};
use crate::fixture::{builder, connect};

const SECOND: Duration = Duration::from_secs(1);

/// How long to count commands for.
const WINDOW: Duration = Duration::from_secs(3);

#[tokio::test]
async fn a_waiting_leader_candidate_sends_at_most_two_redis_commands_per_second() {
    let server = Server::start().await;
    let locks = connect(&server.url()).await;
    let bare = connect(&format!("{}?keys=bare&prefix=bare:", server.url())).await;
    let requests = || {
        [
            locks.lock("key-plain"),
            locks.lock("key-fenced").fencing_token(true),
            locks.lock("key-permit").permits(1),
            bare.lock("key-bare"),
        ]
    };

    let mut leaders = Vec::new();
    for (leader, standby) in requests().into_iter().zip(requests()) {
        leaders.push(hold(leader).await);
        tokio::spawn(standby.lead(|_| pending::<()>()));
    }

    // Start three instances of a service with the same job. The first run never finishes. When the
    // next run is due, the second instance queues for the job's lock, and the third acts as a
    // standby for the second.
    for _ in 0..3 {
        let replica = builder(server.url())
            .trigger_poll(None)
            .build()
            .await
            .unwrap();
        let endless = |_| pending::<Result<(), LockError>>();
        replica.spawn_job(
            replica
                .lock("key-job")
                .schedule(Schedule::every(8 * SECOND), endless),
        );
    }

    eventually("a window in which all standbys only read", async || {
        let (begin, monitor) = (Instant::now(), server.monitor().await);
        sleep(WINDOW).await;

        let lines = monitor.lines_with(&["key-"]).await;
        let allowed = 1..=2 * begin.elapsed().as_secs();
        let count = |key: &str| lines.iter().filter(|line| line.contains(key)).count() as u64;
        let keys = [
            "key-plain",
            "key-fenced",
            "key-permit",
            "key-bare",
            "key-job@",
        ];
        keys.into_iter().all(|key| allowed.contains(&count(key)))
    })
    .await;
}

#[tokio::test]
async fn a_candidate_becomes_leader_even_if_the_reply_to_its_lock_request_is_lost() {
    let server = Server::start().await;
    let proxy = Proxy::start(&server).await;
    let (leader, locks) = (connect(&server.url()).await, connect(&proxy.url()).await);
    let guard = hold(leader.lock("k")).await;

    let monitor = server.monitor().await;
    let standby = tokio::spawn(locks.lock("k").lead(async |_| ()));
    eventually("some reads", async || monitor.count(&["PTTL"]).await > 3).await;

    proxy.arm("EVAL", 0, Trip::LoseReply(Duration::ZERO));
    guard.release().await.unwrap();
    proxy.tripped(1).await;
    assert_eq!(
        soon("the next term", standby).await.unwrap().unwrap(),
        Some(())
    );
}

/// The lock manager's connections are closed while it is idle. It must reopen its renewal
/// connection early, before the server reaches `maxclients`.
#[tokio::test]
#[ignore = "races a clock"]
async fn a_lock_is_renewed_even_if_redis_reaches_maxclients() {
    let server = Server::start().await;
    let proxy = Proxy::start(&server).await;
    let locks = connect(&proxy.url()).await;
    proxy.reset();
    eventually("closed connections", async || proxy.open_connections() == 0).await;

    // Keep making calls until both connections are open again, because on a slow machine the
    // watchdog only notices the reset after the first calls.
    eventually("both connections", async || {
        lock_and_release(&locks, "k").await;
        proxy.open_connections() == 2
    })
    .await;

    let guard = hold(locks.lock("k").ttl(SHORT_TTL)).await;
    let mut operator = redis::Client::open(server.url()).unwrap();
    redis::cmd("CONFIG")
        .arg(&["SET", "maxclients", "1"])
        .exec(&mut operator)
        .unwrap();
    tokio::time::timeout(SHORT_TTL, guard.lease().lost())
        .await
        .unwrap_err();
}

#[tokio::test]
async fn a_scheduled_job_causes_little_network_traffic_on_redis() {
    let server = Server::start().await;
    let proxy = Proxy::start(&server).await;
    assert_few_bytes(&proxy, &proxy.url()).await;
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn a_scheduled_job_causes_little_network_traffic_on_postgres() {
    let server = harness::postgres::Postgres::start().await;
    let proxy = Proxy::before_postgres(&server).await;
    assert_few_bytes(&proxy, &server.url_at(&proxy.address())).await;
}

/// Runs a job on four service instances until the job's history is full, and then asserts that the
/// next three runs transfer few bytes.
async fn assert_few_bytes(proxy: &Proxy, url: &str) {
    let runs = watch::Sender::new(0);
    for _ in 0..4 {
        let replica = builder(url)
            .owner("web-1/3121")
            .trigger_poll(None)
            .migrate(true);
        let replica: LockManager = replica.build().await.unwrap();
        let runs = runs.clone();
        let count = move |_| {
            runs.send_modify(|runs| *runs += 1);
            async { Ok::<_, LockError>(()) }
        };
        replica.spawn_job(replica.lock("job").schedule(Schedule::every(SECOND), count));
    }

    let await_runs = async |further: u64| {
        let goal = *runs.borrow() + further;
        eventually("further runs", async || *runs.borrow() >= goal).await;
    };
    for _ in 0..20 {
        await_runs(1).await;
    }

    // Retry the measurement, because on a slow machine an instance may miss a scheduled run, and
    // then has to read the job's state.
    eventually("three runs within the budget", async || {
        let before = proxy.traffic().bytes;
        await_runs(3).await;

        let bytes = (proxy.traffic().bytes - before) / 3;
        println!("{bytes} bytes a run");
        bytes <= 10_000 + 3 * 2_000
    })
    .await;
}

/// A waiting standby must not write or lock rows. Every write and row lock uses up a transaction
/// ID. It also leaves an old row version behind, which can't be vacuumed while a snapshot is open.
#[cfg(feature = "postgres")]
#[tokio::test]
async fn a_waiting_leader_candidate_writes_nothing_to_postgres() {
    let server = harness::postgres::Postgres::start().await;
    let locks = connect(&server.url()).await;
    let _leaders = [
        hold(locks.lock("one")).await,
        hold(locks.lock("two").permits(1)).await,
    ];
    for standby in [locks.lock("one"), locks.lock("two").permits(1)] {
        tokio::spawn(standby.lead(|_| pending::<()>()));
    }

    let next_id = async || {
        server
            .query("SELECT txid_snapshot_xmax(txid_current_snapshot())")
            .await
    };
    eventually("a window without a write", async || {
        let before = next_id().await;
        sleep(WINDOW).await;
        next_id().await == before
    })
    .await;
}
