//! Measures the start-up of a service instance with many jobs, one of which is due immediately.

use std::time::{Duration, Instant, SystemTime};

use distlock::{LockError, Schedule};
use harness::proxy::{Proxy, Way};
use harness::server::free_port;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::{Registered, Starts, fill_histories, next_due, numbers, schedule};
use crate::resilience::Scenario;
use crate::resilience::service::{Store, seconds};

pub(in crate::resilience) const START_UP: Scenario = Scenario {
    name: "jobstart",
    title: "Runs during a start-up",
    about: "A replica starts with yearly jobs that have a full history, and with one more job that is due each second. The start-up \
            lasts until all jobs are registered. In a deployment, each job has a new schedule. In a restart, the store already has \
            it. The delay is the longest time from a due time in the start-up until the next start of that job.",
    columns: &[
        "deployment, s",
        "longest delay, ms",
        "restart, s",
        "longest delay, ms",
    ],
    cases: &[
        "Redis, 2000 jobs, 20 ms away",
        "Redis, 20000 jobs, 20 ms away",
        "Redis, 20000 jobs",
        "PostgreSQL, 20000 jobs",
    ],
    run: |case| Box::pin(run(case)),
};

const YEAR: Duration = seconds(365 * 86_400);

const PERIOD: Duration = seconds(1);

async fn run(case: &str) -> String {
    let numbers = numbers(case);
    let jobs = numbers[0];
    let store = Store::start(case).await;
    fill_histories(&store.connect().await, jobs, YEAR).await;

    let link = Proxy::start_before(store.address(), free_port()).await;
    let mut address = store.address();
    if let Some(&round_trip) = numbers.get(1) {
        link.delay(Way::Replies, Duration::from_millis(round_trip as u64));
        address = link.address();
    }

    let registered = Registered::install();
    let mut cells = Vec::new();
    for start in 1..=2 {
        let is_registered = registered.reach(start * (jobs + 1));
        let (time, delay) = start_up(&store, &address, jobs, is_registered).await;
        cells.push(format!("{:.1} | {}", time.as_secs_f64(), delay.as_millis()));
    }
    cells.join(" | ")
}

/// Starts a service instance, and shuts it down again. Returns how long the start-up took, and the
/// longest delay of a scheduled run during the start-up.
async fn start_up(
    store: &Store,
    address: &str,
    jobs: usize,
    is_registered: impl Future<Output = ()>,
) -> (Duration, Duration) {
    let locks = store.connect_at(address).await;
    let (begin, mut tasks) = (Instant::now(), JoinSet::new());
    schedule(&locks, jobs, YEAR, &Starts::default(), &mut tasks);

    // Schedule the frequent job last, so that all other jobs are ahead of it in any queue.
    let mut due = next_due(PERIOD);
    let (started, mut starts) = tokio::sync::mpsc::unbounded_channel();
    let frequent = locks
        .lock("frequent")
        .schedule(Schedule::every(PERIOD), move |run| {
            let _ = started.send((run.due, SystemTime::now()));
            async { Ok::<_, LockError>(()) }
        });
    tasks.spawn(async { frequent.await.unwrap() });

    is_registered.await;
    let (time, end) = (begin.elapsed(), SystemTime::now().max(due));

    // If a scheduled run was skipped, its delay is the time until the next run starts.
    let mut longest = Duration::ZERO;
    while due <= end {
        let (run_due, start) = starts.recv().await.unwrap();
        longest = longest.max(start.duration_since(due).unwrap_or_default());
        due = due.max(run_due + PERIOD);
    }

    locks.shutdown(seconds(30)).await;
    tasks.join_all().await;
    sleep(PERIOD).await;
    (time, longest)
}
