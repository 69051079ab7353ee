//! Measures how quickly scheduled jobs start, compared with hand-written code that only acquires a
//! lock.

mod by_hand;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use distlock::{LockError, LockManager, Schedule};
use futures_util::{StreamExt, stream};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::{Event, Subscriber};
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};

use super::service::{Store, seconds};
use super::{Scenario, is_quick, numbers};
use crate::statistics::Spread;

pub(super) const SCENARIO: Scenario = Scenario {
    name: "jobs",
    title: "A job's run",
    about: "The replicas are lock managers in one process. They have the same empty jobs, which are all due together and have a full \
            history. The figures are the time from a due time until its last job starts, as the median of five due times, or of two with \
            20,000 jobs. The hand-written code takes a lock before a run, and shortens that lock after it, as ShedLock does. It keeps no \
            state, so it repeats no interrupted run, and has no history. It is measured first, and distlock after it. The speed is the median of the ratios of \
            their first rounds, their second rounds, and so on. The start-up lasts \
            until every replica has registered all its jobs.",
    columns: &[
        "hand-written, ms",
        "distlock, ms",
        "speed",
        "started",
        "start-up, s",
    ],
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

/// The job runs that were scheduled for the same time. Each entry is the job's number and its start
/// delay in milliseconds.
type Round = Vec<(usize, f64)>;

/// All job runs, grouped by the time for which they were scheduled.
#[derive(Clone, Default)]
struct Starts(Arc<Mutex<BTreeMap<SystemTime, Round>>>);

impl Starts {
    fn note(&self, job: usize, due: SystemTime) {
        let delay = due.elapsed().unwrap_or_default().as_secs_f64() * 1e3;
        let mut starts = self.0.lock().unwrap();
        starts.entry(due).or_default().push((job, delay));
    }

    /// Returns the runs that were scheduled for `due`, sorted by job.
    fn round(&self, due: SystemTime) -> Round {
        let starts = self.0.lock().unwrap();
        let mut runs = starts.get(&due).cloned().unwrap_or_default();
        runs.sort_by_key(|(job, _)| *job);
        assert!(runs.is_sorted_by(|a, b| a.0 < b.0), "a job has run twice");
        runs
    }

    /// Returns the runs for `rounds` consecutive scheduled times, the latest of which is `last`.
    fn rounds(&self, last: SystemTime, period: Duration, rounds: u32) -> Vec<Round> {
        let dues = (0..rounds).rev().map(|round| last - period * round);
        dues.map(|due| self.round(due)).collect()
    }
}

/// Counts the registered jobs by watching for the log line "job is scheduled".
#[derive(Clone, Default)]
struct Registered(Arc<AtomicUsize>);

impl Registered {
    fn install() -> Registered {
        let registered = Registered::default();
        // Recognize the "job is scheduled" line by its `next_due` field, which no other line has.
        // All other log lines stay disabled, so they add no overhead.
        let filter = filter_fn(|line| line.fields().field("next_due").is_some());
        let subscriber =
            tracing_subscriber::registry().with(registered.clone().with_filter(filter));
        tracing::subscriber::set_global_default(subscriber).unwrap();
        registered
    }

    async fn reach(&self, jobs: usize) {
        let begin = Instant::now();
        while self.0.load(Ordering::Relaxed) < jobs {
            assert!(begin.elapsed() < seconds(600), "the jobs don't register");
            sleep(Duration::from_millis(10)).await;
        }
    }
}

impl<S: Subscriber> Layer<S> for Registered {
    fn on_event(&self, _: &Event<'_>, _: Context<'_, S>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

async fn run(case: &str) -> String {
    let [jobs, replicas] = numbers(case)[..] else {
        panic!("`{case}` doesn't name its jobs and replicas");
    };
    let (period, rounds) = match jobs {
        ..=200 => (seconds(4), 5),
        201..=2_000 if is_quick() => (seconds(4), 5),
        201..=2_000 => (seconds(10), 5),
        _ => (seconds(40), 2),
    };
    let store = Store::start(case).await;
    let url = store.url_at(&store.address());
    // Measure distlock and the hand-written code one after the other, because each can keep the
    // CPUs busy for most of a period.
    let theirs = by_hand::measure(&url, jobs, replicas, rounds).await;
    assert!(theirs.iter().all(|runs| runs.len() == jobs));
    fill_histories(&store.connect().await, jobs, period).await;
    let (registered, begin) = (Registered::install(), Instant::now());
    let (starts, mut tasks) = (Starts::default(), JoinSet::new());
    for replica in 0..replicas {
        let builder = LockManager::builder()
            .url(&url)
            .owner(format!("web-{replica}/3121"));
        let locks = builder.build().await.unwrap();
        schedule(&locks, jobs, period, &starts, &mut tasks);
    }
    registered.reach(jobs * replicas).await;
    let start_up = begin.elapsed().as_secs_f64();
    // The first run of each job is a warm-up.
    let last = next_due(period) + period * rounds;
    sleep_until(last + period).await;
    assert!(tasks.try_join_next().is_none(), "a job has ended");
    let ours = starts.rounds(last, period, rounds);
    let started = 100 * ours.iter().map(Vec::len).sum::<usize>() / (jobs * ours.len());
    let longest = |runs: &Round| runs.iter().map(|run| run.1).fold(0.0, f64::max);
    let [theirs, ours] =
        [theirs, ours].map(|rounds| rounds.iter().map(longest).collect::<Vec<_>>());
    let speed = Spread::of_ratios(&theirs, &ours).filter(|_| started == 100);
    let speed = speed.map_or("-".to_owned(), |Spread { median, low, high }| {
        format!("**{median:.3}** ({low:.3} to {high:.3})")
    });
    let [theirs, ours] = [theirs, ours].map(|delays| Spread::of(delays).unwrap().median);
    format!("{theirs:.1} | {ours:.1} | {speed} | {started} % | {start_up:.1}")
}

/// Schedules all jobs on one lock manager, which represents one instance of the service.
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

/// Saves a history of twenty past runs for each job, in the format that `FORMATS.md` describes.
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

/// Returns the next time at which the Unix time is a multiple of `period`.
fn next_due(period: Duration) -> SystemTime {
    let now = UNIX_EPOCH.elapsed().unwrap().as_secs();
    UNIX_EPOCH + seconds((now / period.as_secs() + 1) * period.as_secs())
}

async fn sleep_until(time: SystemTime) {
    while let Ok(left) = time.duration_since(SystemTime::now()) {
        sleep(left).await;
    }
}
