//! The store is away for ten seconds, under steady load.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use distlock::LockError;
use harness::daemon::Daemon;
use tokio::time::sleep;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

use super::Scenario;
use super::service::{Store, lock_only, open_loop, pay_any, seconds};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "outage",
    title: "An outage of 10 s",
    about: "1,000 calls a second on distinct keys, each with 50 ms of work, for 28 s. After 3 s, the server is frozen or killed. A call is bad if it \
            fails or takes a second. Log lines are those from INFO up. etcd and ZooKeeper have three servers, and all are hit; they are back when all serve again. \
            ZooKeeper gets 250 calls a second: three new JVMs on two cores don't bear 1,000. Kubernetes gets 100 without `idempotent`, and its API server is hit.",
    columns: &[
        "last bad call, s after the return",
        "bad calls from 2 s after it",
        "slowest call from then on, ms",
        "all failed calls",
        "`Busy`",
        "log lines",
    ],
    cases: &[
        "Redis, frozen",
        "Redis, killed",
        "PostgreSQL, frozen",
        "PostgreSQL, killed",
        "MariaDB, frozen",
        "MariaDB, killed",
        "etcd, frozen",
        "etcd, killed",
        "ZooKeeper, frozen",
        "ZooKeeper, killed",
        "Kubernetes, frozen",
        "Kubernetes, killed",
    ],
    run: |case| Box::pin(run(case)),
};

static LOG_LINES: AtomicUsize = AtomicUsize::new(0);

struct CountLines;

impl<S: tracing::Subscriber> Layer<S> for CountLines {
    fn on_event(&self, _: &tracing::Event<'_>, _: Context<'_, S>) {
        LOG_LINES.fetch_add(1, Ordering::Relaxed);
    }
}

struct Call {
    due: Instant,
    error: Option<LockError>,
    took: Duration,
}

async fn run(case: &str) -> String {
    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(LevelFilter::INFO).with(CountLines))
        .unwrap();
    let store = Store::start(case).await;
    store.connect().await.install().unwrap();
    let (mut tasks, mut calls) = (Vec::new(), Vec::new());
    let rate = match store {
        Store::Kubernetes(_) => 100.0,
        Store::ZooKeeper(_) => 250.0,
        _ => 1_000.0,
    };
    let (is_lease, work) = (matches!(store, Store::Kubernetes(_)), Duration::from_millis(50));
    let call = |due: Instant| async move {
        let outcome = if is_lease { lock_only(fastrand::u64(..), work).await } else { pay_any(work).await };
        Call { due, error: outcome.err(), took: due.elapsed() }
    };
    let load = open_loop(rate, seconds(28), |due| tasks.push(tokio::spawn(call(due))));
    let ((), back) = tokio::join!(load, outage(&store, case.ends_with("frozen")));
    for task in tasks {
        calls.push(task.await.unwrap());
    }
    let is_bad = |call: &&Call| call.error.is_some() || call.took >= seconds(1);
    let later = || calls.iter().filter(|call| call.due >= back + seconds(2));
    let errors = || calls.iter().filter_map(|call| call.error.as_ref());
    format!(
        "{:.2} | {} | {} | {} | {} | {}",
        calls.iter().rfind(is_bad).map_or(0.0, |call| call.due.saturating_duration_since(back).as_secs_f64()),
        later().filter(is_bad).count(),
        later().map(|call| call.took).max().unwrap().as_millis(),
        errors().count(),
        errors().filter(|error| error.is_busy()).count(),
        LOG_LINES.load(Ordering::Relaxed),
    )
}

/// Returns when the server was back.
async fn outage(store: &Store, is_freeze: bool) -> Instant {
    sleep(seconds(3)).await;
    match (store, is_freeze) {
        (Store::Redis(server), true) => server.freeze(),
        (Store::Redis(server), false) => server.kill(),
        (Store::Postgres(server), true) => server.freeze(),
        (Store::Postgres(server), false) => server.kill(),
        (Store::Mysql(server), true) => server.freeze(),
        (Store::Mysql(server), false) => server.kill(),
        (Store::Kubernetes(cluster), true) => cluster.server.freeze(),
        (Store::Kubernetes(cluster), false) => cluster.server.kill(),
        (_, true) => store.quorum().unwrap().freeze(),
        (_, false) => store.quorum().unwrap().members.iter().for_each(Daemon::kill),
    }
    sleep(seconds(10)).await;
    match (store, is_freeze) {
        (Store::Redis(server), true) => server.thaw(),
        (Store::Redis(server), false) => server.relaunch().await,
        (Store::Postgres(server), true) => server.thaw(),
        (Store::Postgres(server), false) => server.restart().await,
        (Store::Mysql(server), true) => server.thaw(),
        (Store::Mysql(server), false) => server.restart().await,
        (Store::Kubernetes(cluster), true) => cluster.server.thaw(),
        (Store::Kubernetes(cluster), false) => cluster.restart().await,
        (_, true) => {
            store.quorum().unwrap().thaw();
            store.quorum().unwrap().ready().await;
        }
        (_, false) => store.quorum().unwrap().restart().await,
    }
    Instant::now()
}
