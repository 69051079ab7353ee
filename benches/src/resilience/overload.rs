//! Measures throughput under twice the load that the store can handle.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use distlock::LockManager;
use tokio::task::JoinSet;

use super::Scenario;
use super::service::{Store, hold, lost, open_loop, pay_any, seconds};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "overload",
    title: "Twice the load",
    about: "The best rate is that of tasks that call in a loop for 20 s, on distinct keys: 16, 64 or 256, whichever won a short trial. \
            Then calls arrive at twice that rate \
            for 20 s. The process holds 1,000 other locks with a `ttl` of 5 s all the time.\n\n\
            The throttled Redis is stopped for 6 of every 8 ms, as under a CPU quota, so the store is the bottleneck. At its full speed, it competes \
            for the processors with the client, which has to start and queue all the calls.",
    columns: &[
        "best rate, calls/s",
        "offered",
        "completed",
        "of the best rate",
        "locks lost",
    ],
    cases: &[
        "PostgreSQL",
        "Redis, throttled",
        "Redis",
        "Redis, `max_waiters(10_000)`",
    ],
    run: |case| Box::pin(run(case)),
};

static COMPLETED: AtomicU64 = AtomicU64::new(0);
static LOST: AtomicU64 = AtomicU64::new(0);

async fn run(case: &str) -> String {
    let store = Arc::new(Store::start(case).await);
    let locks = match &*store {
        Store::Redis(server) if case.contains("max_waiters") => LockManager::builder()
            .url(server.url())
            .max_waiters(10_000)
            .build()
            .await
            .unwrap(),
        store => store.connect().await,
    };
    let throttle = case
        .ends_with("throttled")
        .then(|| throttle(Arc::downgrade(&store)));
    locks.install().unwrap();
    let held = hold(&locks, "held", 1_000, seconds(5)).await;
    let mut trials = Vec::new();
    for tasks in [16, 64, 256] {
        trials.push((rate_during(closed_loop(tasks, seconds(2))).await, tasks));
    }
    // Measure the fastest task count again for longer, because short trials are noisy.
    let (_, tasks) = trials
        .into_iter()
        .max_by(|a, b| a.0.total_cmp(&b.0))
        .unwrap();
    let best = rate_during(closed_loop(tasks, seconds(20))).await;
    let begin = Instant::now();
    let completed = rate_during(open_loop(2.0 * best, seconds(20), |_| {
        drop(tokio::spawn(call()));
    }))
    .await;
    let offered = 2.0 * best * 20.0 / begin.elapsed().as_secs_f64();
    let lost = lost(&held) as u64 + LOST.load(Ordering::Relaxed);
    drop(store);
    throttle.map(JoinHandle::join);
    format!(
        "{best:.0} | {offered:.0} | {completed:.0} | **{:.2}** | {lost}",
        completed / best
    )
}

/// Throttles Redis by repeatedly freezing it. The thread exits when the store is dropped.
fn throttle(store: Weak<Store>) -> JoinHandle<()> {
    std::thread::spawn(move || {
        while let Some(Store::Redis(server)) = store.upgrade().as_deref() {
            server.freeze();
            std::thread::sleep(Duration::from_millis(6));
            server.thaw();
            std::thread::sleep(Duration::from_millis(2));
        }
    })
}

async fn rate_during(load: impl Future<Output = ()>) -> f64 {
    let (begin, before) = (Instant::now(), COMPLETED.load(Ordering::Relaxed));
    load.await;
    (COMPLETED.load(Ordering::Relaxed) - before) as f64 / begin.elapsed().as_secs_f64()
}

async fn closed_loop(tasks: usize, time: Duration) {
    let begin = Instant::now();
    let calls = |_| async move {
        while begin.elapsed() < time {
            call().await;
        }
    };
    (0..tasks)
        .map(calls)
        .collect::<JoinSet<_>>()
        .join_all()
        .await;
}

async fn call() {
    match pay_any(Duration::ZERO).await {
        Ok(_) => COMPLETED.fetch_add(1, Ordering::Relaxed),
        Err(error) => LOST.fetch_add(error.is_lost().into(), Ordering::Relaxed),
    };
}
