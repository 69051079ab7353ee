//! Measures how many calls per second a rate limit delivers on each store.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use distlock::{LockError, LockManager, distributed_lock};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::Scenario;
use super::service::{Store, seconds};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "rates",
    title: "Calls per second",
    about: "One process always has calls waiting for a lock with `min_hold = \"1s\"`, and each call takes 20 ms. \
            Each rate is measured once, for 10 s.",
    columns: &["10 permits", "200 permits"],
    cases: &[
        "Redis",
        "PostgreSQL",
        "MariaDB",
        "files",
        "etcd",
        "ZooKeeper",
    ],
    run: |case| Box::pin(run(case)),
};

/// The calls start in bursts one second apart, so the extra half second makes the measurement begin
/// halfway between two bursts.
const WARM_UP: Duration = Duration::from_millis(2_500);

async fn run(case: &str) -> String {
    let store = Store::start(case).await;
    let (low, high) = (rate(&store, 10).await, rate(&store, 200).await);
    format!("{low:.1} | {high:.0}")
}

async fn rate(store: &Store, permits: u32) -> f64 {
    let locks = store.connect().await;
    let starts = Arc::new(AtomicU32::new(0));
    let mut callers = JoinSet::new();
    for _ in 0..2 * permits {
        callers.spawn(keep_calling(locks.clone(), permits, starts.clone()));
    }

    sleep(WARM_UP).await;
    let (begin, before) = (Instant::now(), starts.load(Ordering::SeqCst));
    sleep(seconds(10)).await;
    let rate = f64::from(starts.load(Ordering::SeqCst) - before) / begin.elapsed().as_secs_f64();

    if let Some(failure) = callers.try_join_next() {
        panic!("a call has failed: {failure:?}");
    }
    callers.shutdown().await;
    locks.shutdown(seconds(10)).await;
    rate
}

async fn keep_calling(locks: LockManager, permits: u32, starts: Arc<AtomicU32>) -> LockError {
    loop {
        if let Err(error) = locks.scope(limited(permits, &starts)).await {
            return error;
        }
    }
}

#[distributed_lock(key = "api:<permits>", permits = permits, min_hold = "1s", wait = "30s")]
async fn limited(permits: u32, starts: &AtomicU32) -> Result<(), LockError> {
    starts.fetch_add(1, Ordering::SeqCst);
    sleep(Duration::from_millis(20)).await;
    Ok(())
}
