//! Measures how distlock handles a ten-second store outage under steady load.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use distlock::LockError;
use futures_util::future::join_all;
use harness::daemon::Daemon;
use tokio::time::sleep;
use tracing::level_filters::LevelFilter;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

use super::Scenario;
use super::service::{Store, lock_only, open_loop, pay_any, seconds};

pub(super) const SCENARIO: Scenario = Scenario {
    name: "outage",
    title: "An outage of 10 s",
    about: "Calls arrive on distinct keys, each with 50 ms of work, for 28 s. After 3 s, the server is frozen or killed. A call is bad if it \
            fails or takes a second. Log lines are those from INFO up. etcd and ZooKeeper have three servers, and all are hit; they are back when all serve again. \
            Kubernetes gets calls without `idempotent`, and its API server is hit.\n\n\
            Three JVMs on two cores may not bear 1,000 calls a second. So ZooKeeper's load rises by a quarter every 5 s, from 250 up to 1,000, \
            until a call is bad. It then gets the last load that it bore, for 60 s.",
    columns: &[
        "calls/s",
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

impl Call {
    fn is_bad(&self) -> bool {
        self.error.is_some() || self.took >= seconds(1)
    }
}

async fn run(case: &str) -> String {
    tracing::subscriber::set_global_default(
        tracing_subscriber::registry()
            .with(LevelFilter::INFO)
            .with(CountLines),
    )
    .unwrap();
    let store = Store::start(case).await;
    store.connect().await.install().unwrap();
    let (rate, time) = match store {
        Store::Kubernetes(_) => (100.0, seconds(28)),
        Store::ZooKeeper(_) => (borne_rate(&store).await, seconds(60)),
        _ => (1_000.0, seconds(28)),
    };
    LOG_LINES.store(0, Ordering::Relaxed);
    let (calls, back) = tokio::join!(
        load(&store, rate, time),
        outage(&store, case.ends_with("frozen"))
    );
    let is_bad = |call: &&Call| call.is_bad();
    let later = || calls.iter().filter(|call| call.due >= back + seconds(2));
    let errors = || calls.iter().filter_map(|call| call.error.as_ref());
    format!(
        "{rate:.0} | {:.2} | {} | {} | {} | {} | {}",
        calls.iter().rfind(is_bad).map_or(0.0, |call| call
            .due
            .saturating_duration_since(back)
            .as_secs_f64()),
        later().filter(is_bad).count(),
        later().map(|call| call.took).max().unwrap().as_millis(),
        errors().count(),
        errors().filter(|error| error.is_busy()).count(),
        LOG_LINES.load(Ordering::Relaxed),
    )
}

async fn load(store: &Store, rate: f64, time: Duration) -> Vec<Call> {
    let (is_lease, work) = (
        matches!(store, Store::Kubernetes(_)),
        Duration::from_millis(50),
    );
    let call = |due: Instant| async move {
        let outcome = if is_lease {
            lock_only(fastrand::u64(..), work).await
        } else {
            pay_any(work).await
        };
        Call {
            due,
            error: outcome.err(),
            took: due.elapsed(),
        }
    };
    let mut tasks = Vec::new();
    open_loop(rate, time, |due| tasks.push(tokio::spawn(call(due)))).await;
    join_all(tasks)
        .await
        .into_iter()
        .map(Result::unwrap)
        .collect()
}

/// Returns the highest rate, up to 1,000 calls per second, at which no call fails or is slow.
async fn borne_rate(store: &Store) -> f64 {
    let mut rate = 250.0_f64;
    // Warm up first, so that the JIT compilers in ZooKeeper's JVMs have time to run.
    load(store, rate, seconds(10)).await;
    while rate < 1_000.0 {
        let next = (1.25 * rate).min(1_000.0);
        if load(store, next, seconds(5)).await.iter().any(Call::is_bad) {
            break;
        }
        rate = next;
    }
    rate
}

/// Freezes or kills the store for ten seconds, and returns the time at which it came back.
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
        (_, false) => store
            .quorum()
            .unwrap()
            .members
            .iter()
            .for_each(Daemon::kill),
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
