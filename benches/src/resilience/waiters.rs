//! Measures the cost of a very large number of waiting calls.

use std::process::Command;
use std::time::{Duration, Instant};

use distlock::{LockError, distributed_lock};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::Scenario;
use super::service::{Store, hold, lost, open_loop, pay_any, seconds};
use crate::forwarder;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "waiters",
    title: "Many waiters",
    about: "Another lock manager holds the keys, with a `ttl` of 30 s. The waiters have `wait = \"10m\"`, and arrive within 10 s. Their lock \
            manager holds 20 other locks with a `ttl` of 5 s, and makes ten unrelated calls a second. Then the process is stopped for 2 s. \
            Requests are all that this lock manager sends in the 10 s after that. In the end, the keys are released.",
    columns: &[
        "requests/s",
        "KB a waiter",
        "locks lost",
        "unrelated calls failed",
        "waiters failed",
    ],
    cases: &[
        "Redis, 100,000 on one key",
        "Redis, 10,000 keys",
        "PostgreSQL, 100,000 on one key",
        "PostgreSQL, 10,000 keys",
    ],
    run: |case| Box::pin(run(case)),
};

#[distributed_lock(key = "wanted:<id>", ttl = "5s", wait = "10m", idempotent = "24h", on_drop = finish)]
async fn wait_for(id: u64) -> Result<u64, LockError> {
    Ok(id)
}

async fn run(case: &str) -> String {
    let (count, keys) = if case.ends_with("one key") {
        (100_000.0, 1)
    } else {
        (10_000.0, 10_000)
    };
    let store = Store::start(case).await;
    let count_requests = if let Store::Redis(_) = store {
        forwarder::REDIS
    } else {
        forwarder::POSTGRES
    };
    let (other, locks) = (
        store.connect().await,
        store
            .connect_at(&forwarder::before(store.address(), count_requests))
            .await,
    );
    locks.install().unwrap();
    let (wanted, held) = (
        hold(&other, "wanted", keys, seconds(30)).await,
        hold(&locks, "held", 20, seconds(5)).await,
    );

    let (mut waiters, before) = (JoinSet::new(), resident_kilobytes());
    let arrivals = open_loop(count / 10.0, seconds(10), |_| {
        drop(waiters.spawn(wait_for(waiters.len() as u64 % keys)));
    });
    let ((), mut failed) = tokio::join!(arrivals, unrelated_calls(seconds(15)));
    stall();
    let (begin, sent) = (Instant::now(), forwarder::requests());
    failed += unrelated_calls(seconds(10)).await;
    let rate = (forwarder::requests() - sent) as f64 / begin.elapsed().as_secs_f64();
    let (memory, lost) = (
        (resident_kilobytes() - before) / count,
        lost(&wanted) + lost(&held),
    );

    drop(wanted);
    let waiters_failed = waiters
        .join_all()
        .await
        .iter()
        .filter(|outcome| outcome.is_err())
        .count();
    format!("{rate:.0} | {memory:.1} | {lost} | {failed} | {waiters_failed}")
}

/// Makes ten unrelated calls per second for `time`, and returns how many failed.
async fn unrelated_calls(time: Duration) -> usize {
    let mut calls = JoinSet::new();
    tokio::join!(
        open_loop(10.0, time, |_| drop(calls.spawn(pay_any(Duration::ZERO)))),
        sleep(time)
    );
    calls
        .join_all()
        .await
        .iter()
        .filter(|outcome| outcome.is_err())
        .count()
}

fn stall() {
    assert!(
        Command::new("sh")
            .args(["-c", "kill -STOP $PPID; sleep 2; kill -CONT $PPID"])
            .status()
            .unwrap()
            .success()
    );
}

fn resident_kilobytes() -> f64 {
    let pages: f64 = std::fs::read_to_string("/proc/self/statm")
        .unwrap()
        .split(' ')
        .nth(1)
        .unwrap()
        .parse()
        .unwrap();
    pages * rustix::param::page_size() as f64 / 1e3
}
