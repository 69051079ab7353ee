//! Compares calls with and without `at_most_once`.

use std::time::{Duration, Instant};

use distlock::{LockError, LockManager, distributed_lock};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::Scenario;
use super::service::{Store, hold, lost, seconds};
use crate::forwarder::{self, Effect};
use crate::statistics::{quantile, sorted};

pub(super) const ABOUT: &str = "\
# Marks

Calls have `ttl = \"5s\", wait = \"60s\", idempotent = \"24h\", on_drop = finish`. Calls with a mark also have `at_most_once`. Each call has \
a new key.";

pub(super) const LOAD: Scenario = Scenario {
    name: "marks",
    title: "Many calls at once",
    about: "A round trip to the store takes 5 ms. All calls start at once: 5,000 long ones with 9 s of work, or 10,000 short ones with 50 ms. \
            The process holds 20 other locks meanwhile.",
    columns: &[
        "lost locks",
        "other errors",
        "other locks lost",
        "doubts",
        "seconds",
    ],
    cases: &[
        "Redis, long, no mark",
        "Redis, long, mark",
        "Redis, short, no mark",
        "Redis, short, mark",
        "PostgreSQL, long, no mark",
        "PostgreSQL, long, mark",
        "PostgreSQL, short, no mark",
        "PostgreSQL, short, mark",
        "MariaDB, long, no mark",
        "MariaDB, long, mark",
        "MariaDB, short, no mark",
        "MariaDB, short, mark",
    ],
    run: |case| Box::pin(load(case)),
};

pub(super) const ROUND_TRIPS: Scenario = Scenario {
    name: "trips",
    title: "Round trips",
    about: "A round trip to the store takes 40 ms. The figures are the median time of 21 successful calls, divided by that. They follow 2,000 \
            others, which create what all calls share, such as the folders on ZooKeeper.",
    columns: &["no mark", "mark"],
    cases: &["Redis", "PostgreSQL", "MariaDB", "etcd", "ZooKeeper"],
    run: |case| Box::pin(round_trips(case)),
};

pub(super) const BYTES: Scenario = Scenario {
    name: "bytes",
    title: "What a success leaves",
    about: "The figures are the bytes that each of 10,000 successful calls adds: to `used_memory` on Redis, and to the live rows of \
            `distlock_results` on PostgreSQL.",
    columns: &["no mark", "mark"],
    cases: &["Redis", "PostgreSQL"],
    run: |case| Box::pin(bytes(case)),
};

#[distributed_lock(
    key = "order:<id>",
    manager = locks,
    ttl = "5s",
    wait = "60s",
    idempotent = "24h",
    on_drop = finish
)]
async fn pay_without_mark(locks: LockManager, id: u64, work: Duration) -> Result<u64, LockError> {
    sleep(work).await;
    Ok(id)
}

#[distributed_lock(
    key = "order:<id>",
    manager = locks,
    ttl = "5s",
    wait = "60s",
    idempotent = "24h",
    on_drop = finish,
    at_most_once
)]
async fn pay_with_mark(locks: LockManager, id: u64, work: Duration) -> Result<u64, LockError> {
    sleep(work).await;
    Ok(id)
}

/// Simulates a payment for a new order ID, with or without `at_most_once`.
async fn pay(locks: LockManager, has_mark: bool, work: Duration) -> Result<u64, LockError> {
    let id = fastrand::u64(..);
    if has_mark {
        pay_with_mark(locks, id, work).await
    } else {
        pay_without_mark(locks, id, work).await
    }
}

/// Starts all calls concurrently, and returns their errors.
async fn pay_many(
    locks: &LockManager,
    has_mark: bool,
    calls: u32,
    work: Duration,
) -> Vec<LockError> {
    let calls: JoinSet<_> = (0..calls)
        .map(|_| pay(locks.clone(), has_mark, work))
        .collect();
    let results = calls.join_all().await;
    results.into_iter().filter_map(Result::err).collect()
}

/// Connects to the store through forwarders, which add latency to each of its servers.
async fn connect_from_afar(store: &Store, round_trip: Duration) -> LockManager {
    let addresses: Vec<_> = store
        .address()
        .split(',')
        .map(|server| forwarder::before(server.to_owned(), Effect::Delay(round_trip / 2)))
        .collect();
    store.connect_at(&addresses.join(",")).await
}

async fn load(case: &str) -> String {
    let (calls, work) = if case.contains("long") {
        (5_000, seconds(9))
    } else {
        (10_000, Duration::from_millis(50))
    };
    let store = Store::start(case).await;
    let locks = connect_from_afar(&store, Duration::from_millis(5)).await;
    let others = hold(&locks, "other", 20, seconds(5)).await;

    let begin = Instant::now();
    let errors = pay_many(&locks, case.ends_with(", mark"), calls, work).await;
    let elapsed = begin.elapsed();

    let lost_calls = errors
        .iter()
        .filter(|error| matches!(error, LockError::Lost { .. }))
        .count();
    format!(
        "{lost_calls} | {} | {} | {} | {:.1}",
        errors.len() - lost_calls,
        lost(&others),
        locks.doubts("order:").await.unwrap().len(),
        elapsed.as_secs_f64()
    )
}

async fn round_trips(case: &str) -> String {
    const ROUND_TRIP: Duration = Duration::from_millis(40);
    let store = Store::start(case).await;
    let locks = connect_from_afar(&store, ROUND_TRIP).await;
    let mut cells = Vec::new();
    for has_mark in [false, true] {
        for _ in 0..20 {
            let errors = pay_many(&locks, has_mark, 100, Duration::ZERO).await;
            assert!(errors.is_empty(), "{errors:?}");
        }
        let mut trips = Vec::new();
        for _ in 0..21 {
            let begin = Instant::now();
            pay(locks.clone(), has_mark, Duration::ZERO).await.unwrap();
            trips.push(begin.elapsed().div_duration_f64(ROUND_TRIP));
        }
        cells.push(format!("{:.1}", quantile(&sorted(trips), 0.5).unwrap()));
    }
    cells.join(" | ")
}

async fn bytes(case: &str) -> String {
    const CALLS: u32 = 10_000;
    let mut cells = Vec::new();
    for has_mark in [false, true] {
        let store = Store::start(case).await;
        let locks = store.connect().await;
        let before = used_bytes(&store).await;
        for _ in 0..CALLS / 50 {
            let errors = pay_many(&locks, has_mark, 50, Duration::ZERO).await;
            assert!(errors.is_empty(), "{errors:?}");
        }
        let added = used_bytes(&store).await - before;
        cells.push(format!("{:.0}", added / f64::from(CALLS)));
    }
    cells.join(" | ")
}

async fn used_bytes(store: &Store) -> f64 {
    let number = match store {
        Store::Postgres(server) => {
            let sum = "SELECT coalesce(sum(pg_column_size(r.*)), 0) FROM distlock_results r";
            server.query(sum).await.remove(0).remove(0).unwrap()
        }
        Store::Redis(server) => {
            let client = redis::Client::open(server.url()).unwrap();
            let mut connection = client.get_multiplexed_async_connection().await.unwrap();
            let memory: redis::InfoDict = redis::cmd("INFO")
                .arg("memory")
                .query_async(&mut connection)
                .await
                .unwrap();
            memory.get("used_memory").unwrap()
        }
        _ => unreachable!("the scenario has no other store"),
    };
    number.parse().unwrap()
}
