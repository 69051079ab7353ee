//! Measures what happens when more jobs are due than a service instance or its network link can
//! handle.

use std::time::{Duration, Instant, SystemTime};

use distlock::{LockError, LockManager};
use harness::proxy::{Proxy, Way};
use harness::server::free_port;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::{Starts, fill_histories, next_due, numbers, schedule};
use crate::resilience::Scenario;
use crate::resilience::service::{Store, seconds};

pub(in crate::resilience) const OVERLOAD: Scenario = Scenario {
    name: "jobload",
    title: "Too many jobs",
    about: "One replica has empty jobs with a full history, which are all due every 2 s. The narrow link carries 2 MB of requests in a \
            second. The figures are from ten due times, which begin 8 s after the replica's start. Meanwhile the same \
            lock manager takes an ordinary lock every 50 ms.",
    columns: &[
        "runs for each due time",
        "jobs without a run",
        "ordinary locks that failed",
        "the slowest of them, ms",
    ],
    cases: &[
        "Redis, 8000 jobs",
        "Redis, 16000 jobs",
        "Redis, 32000 jobs",
        "Redis, narrow link, 300 jobs",
        "Redis, narrow link, 600 jobs",
        "Redis, narrow link, 1200 jobs",
    ],
    run: |case| Box::pin(run(case)),
};

const PERIOD: Duration = seconds(2);

const ROUNDS: u32 = 10;

/// How long to wait after starting the service instance before the measurement begins.
const WARM_UP: Duration = seconds(8);

async fn run(case: &str) -> String {
    let jobs = numbers(case)[0];
    let store = Store::start(case).await;
    fill_histories(&store.connect().await, jobs, PERIOD).await;
    let link = Proxy::start_before(store.address(), free_port()).await;
    link.throttle(Way::Requests, 2_000_000);
    let is_narrow = case.contains("narrow");
    let address = if is_narrow {
        link.address()
    } else {
        store.address()
    };
    let locks = store.connect_at(&address).await;
    let (starts, mut tasks) = (Starts::default(), JoinSet::new());
    schedule(&locks, jobs, PERIOD, &starts, &mut tasks);
    sleep(WARM_UP).await;
    let last = next_due(PERIOD) + PERIOD * (ROUNDS - 1);
    let (failures, slowest) = lock_until(&locks, last + PERIOD).await;
    assert!(tasks.try_join_next().is_none(), "a job has ended");
    let mut ran: Vec<_> = starts.rounds(last, PERIOD, ROUNDS).concat();
    let runs = ran.len() / ROUNDS as usize;
    ran.sort_by_key(|(job, _)| *job);
    ran.dedup_by_key(|(job, _)| *job);
    format!(
        "{runs} | {} | {failures} | {}",
        jobs - ran.len(),
        slowest.as_millis()
    )
}

/// Acquires ordinary locks until `end`. Returns the number of failures, and the duration of the
/// slowest call.
async fn lock_until(locks: &LockManager, end: SystemTime) -> (usize, Duration) {
    let (mut failures, mut slowest) = (0, Duration::ZERO);
    while SystemTime::now() < end {
        let begin = Instant::now();
        let request = locks.lock(format!("order:{}", fastrand::u64(..)));
        let outcome = request.run(async { Ok::<_, LockError>(()) }).await;
        failures += usize::from(outcome.is_err());
        slowest = slowest.max(begin.elapsed());
        sleep(Duration::from_millis(50)).await;
    }
    (failures, slowest)
}
