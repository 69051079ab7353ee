//! The start of scheduled jobs beside hand-written code that only takes a lock, and jobs in overload.

mod by_hand;
mod overload;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use distlock::{LockError, LockManager, Schedule};
use futures_util::{StreamExt, stream};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::sleep;

use self::by_hand::ByHand;
pub(super) use self::overload::OVERLOAD;
use super::Scenario;
use super::service::{Store, seconds};
use crate::statistics::Spread;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "jobs",
    title: "A job's run",
    about: "The replicas are lock managers in one process. They have the same empty jobs, which are all due together and have a full \
            history. The figures are the time from a due time until its last job starts, as the median of five due times, or of two with \
            20,000 jobs. The hand-written code takes a lock before a run, and shortens that lock after it, as ShedLock does. It keeps no \
            state, so it repeats no interrupted run, and has no history.",
    columns: &["hand-written, ms", "distlock, ms", "speed", "started"],
    cases: &[
        "Redis, 1 job, 2 replicas",
        "Redis, 200 jobs, 2 replicas",
        "Redis, 2000 jobs, 2 replicas",
        "Redis, 20000 jobs, 2 replicas",
        "Redis, 200 jobs, 10 replicas",
        "Redis, 2000 jobs, 10 replicas",
        "Redis, 20000 jobs, 10 replicas",
        "PostgreSQL, 200 jobs, 2 replicas",
        "PostgreSQL, 2000 jobs, 2 replicas",
        "PostgreSQL, 20000 jobs, 2 replicas",
        "PostgreSQL, 200 jobs, 10 replicas",
        "PostgreSQL, 2000 jobs, 10 replicas",
        "PostgreSQL, 20000 jobs, 10 replicas",
    ],
    run: |case| Box::pin(run(case)),
};

/// The runs by their due time, each with its job and its delay in milliseconds.
#[derive(Clone, Default)]
struct Starts(Arc<Mutex<BTreeMap<SystemTime, Vec<(usize, f64)>>>>);

impl Starts {
    fn note(&self, job: usize, due: SystemTime) {
        let delay = due.elapsed().unwrap_or_default().as_secs_f64() * 1e3;
        let mut starts = self.0.lock().unwrap();
        starts.entry(due).or_default().push((job, delay));
    }

    /// Returns the runs of each of `rounds` due times, up to `last`, by job and then by their start.
    fn rounds(&self, last: SystemTime, period: Duration, rounds: u32) -> Vec<Vec<(usize, f64)>> {
        let starts = self.0.lock().unwrap();
        let round = |round| {
            let mut runs = starts
                .get(&(last - period * round))
                .cloned()
                .unwrap_or_default();
            runs.sort_by_key(|(job, _)| *job);
            runs
        };
        (0..rounds).map(round).collect()
    }
}

/// Returns the numbers in the name of a case.
fn numbers(case: &str) -> Vec<usize> {
    let words = case.split([' ', ',']);
    words.filter_map(|word| word.parse().ok()).collect()
}

async fn run(case: &str) -> String {
    let [jobs, replicas] = numbers(case)[..] else {
        panic!("`{case}` doesn't name its jobs and replicas");
    };
    // Each side has half of a period to itself.
    let (period, rounds) = match jobs {
        ..=200 => (seconds(4), 5),
        ..=2_000 => (seconds(10), 5),
        _ => (seconds(40), 2),
    };
    let store = Store::start(case).await;
    fill_histories(&store.connect().await, jobs, period).await;
    let (theirs, ours) = (Starts::default(), Starts::default());
    let mut tasks = JoinSet::new();
    for replica in 0..replicas {
        let url = store.url_at(&store.address());
        let builder = LockManager::builder()
            .url(&url)
            .owner(format!("web-{replica}/3121"));
        let locks = builder.build().await.unwrap();
        schedule(&locks, jobs, period, &ours, &mut tasks);
        let by_hand = ByHand::connect(&url, jobs, replicas).await;
        for job in 0..jobs {
            tasks.spawn(by_hand.clone().run(job, period, theirs.clone()));
        }
    }
    // The first round warms up. The hand-written code comes last.
    let last = next_due(period, Duration::ZERO) + period * rounds;
    sleep_until(last + period).await;
    assert!(tasks.try_join_next().is_none(), "a job has ended");
    let mut theirs = theirs.rounds(last + period / 2, period, rounds);
    let ours = ours.rounds(last, period, rounds);
    for runs in &ours {
        assert!(
            runs.is_sorted_by(|a, b| a.0 < b.0),
            "distlock has run a job twice"
        );
    }
    // A hand-written replica that is late by a period finds the lock expired, and runs the job
    // again. Only the first start counts.
    for runs in &mut theirs {
        runs.dedup_by_key(|(job, _)| *job);
    }
    let started = 100 * ours.iter().map(Vec::len).sum::<usize>() / (jobs * ours.len());
    let longest = |runs: &Vec<(usize, f64)>| runs.iter().map(|run| run.1).fold(0.0, f64::max);
    let [theirs, ours] =
        [theirs, ours].map(|rounds| rounds.iter().map(longest).collect::<Vec<_>>());
    let speed = Spread::of_ratios(&theirs, &ours).filter(|_| started == 100);
    let speed = speed.map_or("-".to_owned(), |Spread { median, low, high }| {
        format!("**{median:.3}** ({low:.3} to {high:.3})")
    });
    let [theirs, ours] = [theirs, ours].map(|delays| Spread::of(delays).unwrap().median);
    format!("{theirs:.1} | {ours:.1} | {speed} | {started} %")
}

/// Starts one replica of each job.
fn schedule(
    locks: &LockManager,
    jobs: usize,
    period: Duration,
    starts: &Starts,
    tasks: &mut JoinSet<()>,
) {
    for job in 0..jobs {
        let starts = starts.clone();
        let schedule =
            locks
                .lock(format!("job:{job}"))
                .schedule(Schedule::every(period), move |run| {
                    starts.note(job, run.due);
                    async { Ok::<_, LockError>(()) }
                });
        tasks.spawn(async { schedule.await.unwrap() });
    }
}

/// Saves a state with twenty past runs for each job, as `docs/reference/formats.md` describes it.
async fn fill_histories(locks: &LockManager, jobs: usize, period: Duration) {
    let now = UNIX_EPOCH.elapsed().unwrap().as_secs();
    let last = now - now % period.as_secs();
    let run = |age: u64| {
        let due = last - age * period.as_secs();
        json!({ "due": due, "result": "succeeded", "owner": "web-0/2870", "start": due * 1_000 + 4, "took": 0, "ended": due })
    };
    let history: Value = (0..20).rev().map(run).collect();
    let state = &json!({ "history": history, "last": run(0), "success": run(0), "started": last });
    let save = async |job| {
        let request = locks
            .lock(format!("job:{job}@status"))
            .idempotent(seconds(3_600));
        let state = async { Ok::<_, LockError>(state.clone()) };
        request.name("distlock job").run(state).await.unwrap();
    };
    stream::iter(0..jobs).for_each_concurrent(64, save).await;
}

/// Returns the next time that is `offset` after a multiple of the period.
fn next_due(period: Duration, offset: Duration) -> SystemTime {
    let now = (UNIX_EPOCH + offset).elapsed().unwrap().as_secs();
    UNIX_EPOCH + offset + seconds((now / period.as_secs() + 1) * period.as_secs())
}

async fn sleep_until(time: SystemTime) {
    while let Ok(left) = time.duration_since(SystemTime::now()) {
        sleep(left).await;
    }
}
