//! Twice the load that the store bears.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;

use super::Scenario;
use super::service::{Store, hold, lost, open_loop, pay_any, seconds};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "overload",
    title: "Twice the load",
    about: "The best rate is that of 16, 64 or 256 tasks that call in a loop for 5 s each, on distinct keys. Then calls arrive at twice that rate \
            for 20 s. The process holds 1,000 other locks with a `ttl` of 5 s all the time.",
    columns: &["best rate, calls/s", "offered", "completed", "of the best rate", "locks lost"],
    cases: &["Redis", "PostgreSQL"],
    run: |case| Box::pin(run(case)),
};

static COMPLETED: AtomicU64 = AtomicU64::new(0);
static LOST: AtomicU64 = AtomicU64::new(0);

async fn run(case: &str) -> String {
    let store = Store::start(case).await;
    let locks = store.connect().await;
    locks.install().unwrap();
    let held = hold(&locks, "held", 1_000, seconds(5)).await;
    let mut best = 0.0_f64;
    for tasks in [16, 64, 256] {
        best = best.max(rate_during(closed_loop(tasks)).await);
    }
    let begin = Instant::now();
    let completed = rate_during(open_loop(2.0 * best, seconds(20), |_| drop(tokio::spawn(call())))).await;
    let offered = 2.0 * best * 20.0 / begin.elapsed().as_secs_f64();
    let lost = lost(&held) as u64 + LOST.load(Ordering::Relaxed);
    format!("{best:.0} | {offered:.0} | {completed:.0} | **{:.2}** | {lost}", completed / best)
}

async fn rate_during(load: impl Future<Output = ()>) -> f64 {
    let (begin, before) = (Instant::now(), COMPLETED.load(Ordering::Relaxed));
    load.await;
    (COMPLETED.load(Ordering::Relaxed) - before) as f64 / begin.elapsed().as_secs_f64()
}

async fn closed_loop(tasks: usize) {
    let begin = Instant::now();
    let calls = |_| async move {
        while begin.elapsed() < seconds(5) {
            call().await;
        }
    };
    (0..tasks).map(calls).collect::<JoinSet<_>>().join_all().await;
}

async fn call() {
    match pay_any(Duration::ZERO).await {
        Ok(_) => COMPLETED.fetch_add(1, Ordering::Relaxed),
        Err(error) => LOST.fetch_add(error.is_lost().into(), Ordering::Relaxed),
    };
}
