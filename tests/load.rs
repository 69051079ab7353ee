//! Tests very large numbers of keys, holders and queue entries on Redis. These tests need the whole
//! machine, so `cargo xtask full` runs them one at a time.
#![allow(clippy::unwrap_used, reason = "a panic is how a test says what broke")]

use std::time::Duration;

use distlock::{LockError, LockGuard, LockManager, LockRequest, Mode};
use futures_util::{StreamExt, TryStreamExt, stream};
use harness::eventually::eventually;
use harness::server::Server;
use redis::cmd;
use rstest::rstest;

const TTL: Duration = Duration::from_secs(20);

async fn connect(server: &Server) -> LockManager {
    LockManager::builder()
        .url(server.url())
        .owner("ours")
        .ttl(TTL)
        .command_timeout(TTL)
        .build()
        .await
        .unwrap()
}

async fn acquire_all(requests: impl Iterator<Item = LockRequest>) -> Vec<LockGuard> {
    stream::iter(requests)
        .map(LockRequest::acquire)
        .buffer_unordered(100)
        .try_collect()
        .await
        .unwrap()
}

#[rstest]
#[case::keys(|locks: &LockManager, key: u32| locks.lock(key.to_string()), "ours for")]
#[case::readers(|locks: &LockManager, _| locks.lock("0").mode(Mode::Read), "ours and 9999 others")]
#[case::permits(|locks: &LockManager, _| locks.lock("0").permits(10_000), "ours and 9999 others")]
#[tokio::test]
async fn ten_thousand_locks_are_renewed_and_released(
    #[case] request: fn(&LockManager, u32) -> LockRequest,
    #[case] holder: &str,
) {
    let server = Server::start().await;
    let locks = connect(&server).await;
    let mut guards = acquire_all((0..10_000).map(|number| request(&locks, number))).await;
    guards.push(locks.lock("short").ttl(TTL / 10).acquire().await.unwrap());
    // Without renewals, the locks would expire during this sleep.
    tokio::time::sleep(TTL).await;
    assert!(guards.iter().all(|guard| guard.lease().is_held()));
    assert!(
        locks
            .lock("0")
            .permits(10_000)
            .acquire()
            .await
            .unwrap_err()
            .to_string()
            .contains(holder)
    );
    drop(guards);
    locks.shutdown(TTL).await;
    assert_eq!(server.dbsize().await, 0);
}

#[tokio::test]
async fn a_semaphore_enforces_the_smallest_limit_among_its_holders() {
    let server = Server::start().await;
    let locks = connect(&server).await;
    let _guards = acquire_all((501..=1_001).map(|permits| locks.lock("k").permits(permits))).await;
    assert!(
        locks
            .lock("k")
            .permits(1_000)
            .acquire()
            .await
            .unwrap_err()
            .is_busy()
    );
}

/// A single release hands the lock to fewer than a hundred readers, so admitting all of them takes
/// several rounds.
#[tokio::test]
async fn a_hundred_queued_readers_hold_the_lock_together() {
    let server = Server::start().await;
    let (writer, mut readers) = (
        connect(&server).await.lock("k").acquire().await.unwrap(),
        tokio::task::JoinSet::new(),
    );
    for _ in 0..100 {
        readers.spawn(
            connect(&server)
                .await
                .lock("k")
                .mode(Mode::Read)
                .wait(10 * TTL)
                .acquire(),
        );
    }
    let waiters = cmd("ZCOUNT").arg(&["lock:{k}:line", "0", "+inf"]).clone();
    eventually("the queue", async || {
        server.query::<u32>(&waiters).await.unwrap() == 100
    })
    .await;
    drop(writer);
    assert!(readers.join_all().await.iter().all(Result::is_ok));
}

#[rstest]
#[tokio::test]
async fn dead_waiters_are_removed_in_batches_of_bounded_size(#[values(0, 1)] step: u32) {
    let server = Server::start().await;
    let locks = connect(&server).await;
    let fill = "for i = 1, 100000 do redis.call('ZADD', KEYS[1], 7 + i * ARGV[1], string.format('q%032d:dead', i)) end";
    server
        .query::<()>(cmd("EVAL").arg(fill).arg(1).arg("lock:{k}:line").arg(step))
        .await
        .unwrap();
    server.set_for("lock:{k}", "another/holder", TTL / 20).await;
    server
        .query::<()>(cmd("CONFIG").arg("RESETSTAT"))
        .await
        .unwrap();
    let _guard = locks.lock("k").wait(10 * TTL).acquire().await.unwrap();
    let calls = server.calls().await;
    assert!(
        calls.values().sum::<u64>() < 10_000 * calls.get("evalsha").unwrap(),
        "{calls:?}"
    );
}

/// This test must run first, so that no other test has grown the heap yet. Its name is chosen to
/// sort before the others.
#[tokio::test]
async fn a_burst_of_200_000_keys_does_not_leak_memory() {
    let server = Server::start().await;
    let locks = connect(&server).await;
    let resident_after = async |keys: std::ops::Range<u32>| {
        let call = async |key: u32| {
            let request = locks.lock(key.to_string());
            if key.is_multiple_of(2) {
                request.wait(TTL)
            } else {
                request
            }
            .run(async { Ok::<_, LockError>(()) })
            .await
            .unwrap();
        };
        stream::iter(keys).for_each_concurrent(8, &call).await;
        std::fs::read_to_string("/proc/self/statm")
            .unwrap()
            .split(' ')
            .nth(1)
            .unwrap()
            .parse::<u64>()
            .unwrap()
    };
    let (early, late) = (
        resident_after(0..20_000).await,
        resident_after(20_000..200_000).await,
    );
    assert!(
        late < early + early / 4,
        "{early} pages after a tenth of the keys, {late} after all"
    );
    assert_eq!(server.dbsize().await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn two_thousand_jobs_that_are_due_together_run_once_each() {
    const JOBS: usize = 2_000;
    let server = Server::start().await;
    let (runs, mut ran) = tokio::sync::mpsc::unbounded_channel();
    let replicas = [connect(&server).await, connect(&server).await];
    for (locks, number) in replicas
        .iter()
        .flat_map(|locks| (0..JOBS).map(move |number| (locks, number)))
    {
        let runs = runs.clone();
        let work = move |run: distlock::JobRun| {
            std::future::ready(runs.send((run.due, number, run.due.elapsed().unwrap())))
        };
        tokio::spawn(
            locks
                .lock(format!("job:{number}"))
                .schedule(distlock::Schedule::every(TTL), work),
        );
    }
    // Measure the second scheduled run, because some jobs may be spawned too late for the first
    // run.
    let measured = ran.recv().await.unwrap().0 + TTL;
    let mut delays = std::collections::BTreeMap::new();
    while let Some((due, number, delay)) = ran.recv().await.filter(|(due, ..)| *due <= measured) {
        assert!(
            due < measured || delays.insert(number, delay).is_none(),
            "job {number} ran twice"
        );
    }
    assert_eq!(delays.len(), JOBS);
    println!(
        "the last of {JOBS} jobs started {:?} after its due time",
        delays.values().max().unwrap()
    );
}
