//! The start of scheduled jobs, beside hand-written code that only takes a lock.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use distlock::{LockError, Schedule};
use redis::aio::MultiplexedConnection;
use redis::{Client, cmd};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::Scenario;
use super::service::{Store, seconds};
use crate::statistics::Spread;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "jobs",
    title: "A job's run",
    about: "Two replicas have the same empty jobs, which are all due every 6 s. The figures are the time from a due time until its last \
            job starts, as the median of five due times. The hand-written code sends `SET NX PX` before a run, and shortens that lock after \
            it, as ShedLock does. It keeps no state, so it repeats no interrupted run, and has no history.",
    columns: &["hand-written, ms", "distlock, ms", "speed"],
    cases: &["Redis, 1 job", "Redis, 2,000 jobs"],
    run: |case| Box::pin(run(case)),
};

const PERIOD: Duration = seconds(6);

const ROUNDS: u32 = 5;

/// The delays of the runs in milliseconds, by their due time.
#[derive(Clone, Default)]
struct Starts(Arc<Mutex<BTreeMap<SystemTime, Vec<f64>>>>);

impl Starts {
    fn note(&self, due: SystemTime) {
        let delay = due.elapsed().unwrap_or_default().as_secs_f64() * 1e3;
        self.0.lock().unwrap().entry(due).or_default().push(delay);
    }

    /// Returns the longest delay of each round up to the due time `last`. Each job must have run
    /// once in each of them.
    fn longest(&self, jobs: usize, last: SystemTime) -> Vec<f64> {
        let starts = self.0.lock().unwrap();
        let longest = |round| {
            let delays = &starts[&(last - PERIOD * round)];
            assert_eq!(delays.len(), jobs);
            delays.iter().copied().fold(0.0, f64::max)
        };
        (0..ROUNDS).map(longest).collect()
    }
}

async fn run(case: &str) -> String {
    let jobs = if case.ends_with("1 job") { 1 } else { 2_000 };
    let store = Store::start(case).await;
    let (theirs, ours) = (Starts::default(), Starts::default());
    let mut tasks = JoinSet::new();
    for _replica in 0..2 {
        let locks = store.connect().await;
        let client = Client::open(store.url_at(&store.address())).unwrap();
        let connection = client.get_multiplexed_async_connection().await.unwrap();
        for job in 0..jobs {
            tasks.spawn(by_hand(connection.clone(), job, theirs.clone()));
            let starts = ours.clone();
            let schedule =
                locks
                    .lock(format!("job:{job}"))
                    .schedule(Schedule::every(PERIOD), move |run| {
                        starts.note(run.due);
                        async { Ok::<_, LockError>(()) }
                    });
            tasks.spawn(async { schedule.await.unwrap() });
        }
    }
    // The first round warms up. The hand-written code comes last, and has a second to end.
    let last = next_due(Duration::ZERO) + PERIOD * ROUNDS;
    sleep_until(last + PERIOD / 2 + seconds(1)).await;
    assert!(tasks.try_join_next().is_none(), "a job has ended");
    let theirs = theirs.longest(jobs, last + PERIOD / 2);
    let ours = ours.longest(jobs, last);
    let Spread { median, low, high } = Spread::of_ratios(&theirs, &ours).unwrap();
    let [theirs, ours] = [theirs, ours].map(|delays| Spread::of(delays).unwrap().median);
    format!("{theirs:.1} | {ours:.1} | **{median:.2}** ({low:.2} to {high:.2})")
}

/// Runs one job. Its due times are halfway between distlock's, so the two take turns.
async fn by_hand(mut connection: MultiplexedConnection, job: usize, starts: Starts) {
    let key = format!("by-hand:{job}");
    let set = |condition: &str, time: Duration| {
        let mut set = cmd("SET");
        set.arg(&key).arg("web-1").arg(condition);
        set.arg("PX").arg(time.as_millis());
        set
    };
    loop {
        let due = next_due(PERIOD / 2);
        sleep_until(due).await;
        let acquire = set("NX", seconds(30));
        if acquire.query_async(&mut connection).await.unwrap() {
            starts.note(due);
            let shorten = set("XX", PERIOD / 2);
            shorten.exec_async(&mut connection).await.unwrap();
        }
    }
}

/// Returns the next time that is `offset` after a multiple of the period.
fn next_due(offset: Duration) -> SystemTime {
    let now = (UNIX_EPOCH + offset).elapsed().unwrap().as_secs();
    UNIX_EPOCH + offset + seconds((now / PERIOD.as_secs() + 1) * PERIOD.as_secs())
}

async fn sleep_until(time: SystemTime) {
    while let Ok(left) = time.duration_since(SystemTime::now()) {
        sleep(left).await;
    }
}
