//! Measures how much data a successful call leaves in the store, with and without `at_most_once`.

use distlock::{LockError, LockManager, distributed_lock};
use tokio::task::JoinSet;

use super::Scenario;
use super::service::Store;

pub(super) const ABOUT: &str = "\
# Marks

Calls have `ttl = \"5s\", wait = \"60s\", idempotent = \"24h\", on_drop = finish`. Calls with a mark also have `at_most_once`. Each call has \
a new key.";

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
async fn pay_without_mark(locks: LockManager, id: u64) -> Result<u64, LockError> {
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
async fn pay_with_mark(locks: LockManager, id: u64) -> Result<u64, LockError> {
    Ok(id)
}

/// Simulates a payment for a new order ID, with or without `at_most_once`.
async fn pay(locks: LockManager, has_mark: bool) -> Result<u64, LockError> {
    let id = fastrand::u64(..);
    if has_mark {
        pay_with_mark(locks, id).await
    } else {
        pay_without_mark(locks, id).await
    }
}

/// Starts all calls concurrently, and returns their errors.
async fn pay_many(locks: &LockManager, has_mark: bool, calls: u32) -> Vec<LockError> {
    let calls: JoinSet<_> = (0..calls).map(|_| pay(locks.clone(), has_mark)).collect();
    let results = calls.join_all().await;
    results.into_iter().filter_map(Result::err).collect()
}

async fn bytes(case: &str) -> String {
    const CALLS: u32 = 10_000;
    let mut cells = Vec::new();
    for has_mark in [false, true] {
        let store = Store::start(case).await;
        let locks = store.connect().await;
        let before = used_bytes(&store).await;
        for _ in 0..CALLS / 50 {
            let errors = pay_many(&locks, has_mark, 50).await;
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
