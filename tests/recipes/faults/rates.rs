//! Tests the rate limit on real servers. `benches` measures the rates that it reaches.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use distlock::{LockError, LockManager, distributed_lock};
use futures_util::future::try_join_all;
use harness::eventually::{SOON, eventually};
use harness::folder::Folder;
use harness::mysql::Mysql;
use harness::postgres::Postgres;
use harness::process::{Child, emit};
use harness::server::Server;
use harness::{etcd, zookeeper};
use tokio::task::JoinSet;
use tokio::time::sleep;

pub(crate) const ROLE: &str = "geocoder";

/// How long to wait before measuring. The calls start in bursts one second apart, so the extra half
/// second makes the measurement begin halfway between two bursts.
const WARM_UP: Duration = Duration::from_millis(2_500);
const MEASURED_SECONDS: u32 = 10;

#[allow(dead_code, clippy::unused_async, reason = "only `geocode` is measured")]
mod recipe {
    sample!("rate-limiting-1");

    pub(super) async fn call(locks: &distlock::LockManager) -> Result<(f64, f64), LockError> {
        locks.scope(geocode("Berlin".to_owned())).await
    }
}

#[tokio::test]
#[ignore = "run by `cargo xtask full rates`"]
async fn rate_limit_permits_are_freed_before_the_ttl_if_a_process_crashes_after_its_calls() {
    measure_crashes("Redis", &Server::start().await.url()).await;
    measure_crashes("PostgreSQL", &Postgres::start().await.url()).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "run by `cargo xtask full rates`"]
async fn the_rate_limit_is_not_exceeded_under_a_backlog_of_calls() {
    // Each server is dropped at the end of its statement, so it stops before the next one starts.
    check_rates("Redis", &Server::start().await.url()).await;
    check_rates("PostgreSQL", &Postgres::start().await.url()).await;
    check_rates("MariaDB", &Mysql::start("").await.url()).await;
    check_rates("files", &Folder::new().url()).await;
    check_rates("etcd", &etcd::Options::single("").start().await.url()).await;

    let server = zookeeper::Options::single("").start().await;
    check_rates("ZooKeeper", &server.url()).await;
}

/// Runs in the child process, which takes all ten permits and then waits to be killed.
pub(crate) async fn call_ten_times(url: &str) {
    let locks = connect(url).await;
    let calls = (0..10).map(|_| recipe::call(&locks));
    try_join_all(calls).await.unwrap();

    emit("finished", "");
    std::future::pending::<()>().await;
}

async fn measure_crashes(store: &str, url: &str) {
    let locks = connect(url).await;
    let holders = async || locks.status("geocoder").await.unwrap().holders.len();

    for _ in 0..3 {
        eventually("free permits", async || holders().await == 0).await;
        let child = Child::spawn(ROLE, &[url]).await;
        child.event("finished").await;
        child.kill();

        let killed = Instant::now();
        let left = holders().await;
        recipe::call(&locks).await.unwrap();
        let delay = killed.elapsed();

        println!("{store}: the kill left {left} permits, and the next call ran after {delay:.2?}");
        assert!(delay.as_secs() < 20, "the permits kept their ttl of 30 s");
    }
}

async fn check_rates(store: &str, url: &str) {
    for permits in [10, 200] {
        let locks = connect(url).await;
        let starts = Arc::new(AtomicU32::new(0));
        let mut callers = JoinSet::new();
        for _ in 0..2 * permits {
            callers.spawn(keep_calling(locks.clone(), permits, starts.clone()));
        }

        sleep(WARM_UP).await;
        let (begin, before) = (Instant::now(), starts.load(Ordering::SeqCst));
        sleep(Duration::from_secs(MEASURED_SECONDS.into())).await;
        let count = f64::from(starts.load(Ordering::SeqCst) - before);
        let seconds = begin.elapsed().as_secs_f64();

        // Allow for one extra burst at each end of the measurement.
        assert!(count <= f64::from(permits) * (seconds + 2.0), "{store}");
        if let Some(failure) = callers.try_join_next() {
            panic!("a call has failed: {failure:?}");
        }

        callers.shutdown().await;
        locks.shutdown(SOON).await;
    }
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

async fn connect(url: &str) -> LockManager {
    let builder = LockManager::builder().url(url).migrate(true);
    let builder = builder.connect_timeout(SOON).command_timeout(SOON);
    builder.build().await.unwrap()
}
