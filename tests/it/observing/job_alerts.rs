//! Table-driven tests for the rule that decides whether a job needs attention.
//!
//! Each case runs an hourly job on virtual time, and checks `JobStatus::problem`, which the CLI
//! displays. The job's gauges at that moment are recorded in `tests/fixtures/job-alerts.json`,
//! along with the alert that must fire. `tests/services/prometheus.rs` checks the real alert rules
//! against that file.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use distlock::JobProblem::{self, Failed, Hanging, Overdue};
use distlock::test_util::{TestStore, follow_tokio_clock};
use distlock::{LockManager, Schedule};
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until};

use super::gauges::Gauges;

const FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/job-alerts.json");

const START: u32 = 1_798_761_600;
const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);

/// The test cases, as `(name, seconds until the job is checked, expected problem)`.
const CASES: [(&str, u32, Option<JobProblem>); 18] = [
    ("each run succeeds", 130 * 60, None),
    ("the run has failed for good", 70 * 60, Some(Failed)),
    ("a further attempt is seconds away", 60 * 60 + 5, None),
    ("a trigger has succeeded after a failure", 80 * 60, None),
    ("the job is paused after a failure", 300 * 60, None),
    (
        "a replica is back after `start_within`",
        100 * 60,
        Some(Overdue),
    ),
    ("another holder keeps the lock", 500 * 60, Some(Overdue)),
    ("another holder delays the run", 100 * 60, None),
    ("a catch-up runs past the next due time", 130 * 60, None),
    ("a run hangs", 130 * 60, Some(Hanging)),
    ("each repeat is interrupted", 130 * 60, Some(Overdue)),
    ("an old schedule has had the last run", 40 * 60, None),
    ("no replica: a run has succeeded", 100 * 60, None),
    ("no replica: a due time was missed", 135 * 60, Some(Overdue)),
    (
        "no replica: the job has just failed",
        100 * 60,
        Some(Failed),
    ),
    ("no replica: the job has failed", 200 * 60, Some(Overdue)),
    ("no replica: a run was interrupted", 130 * 60, Some(Overdue)),
    ("no replica: a trigger was interrupted", 30 * 60, None),
];

/// The job's timestamp gauges by name. Each value is in seconds since the start of the test.
type Times = BTreeMap<String, f64>;

struct World {
    locks: LockManager,
    begin: Instant,
    gauges: Gauges,
    /// The minute at which an instance of the service was last stopped, and the gauges just before
    /// it stopped.
    before_stop: RefCell<(u32, Times)>,
}

impl World {
    fn replica(
        &self,
        schedule: Schedule,
        time: Duration,
        result: Result<(), &'static str>,
    ) -> JoinHandle<()> {
        let work = move |_| async move {
            sleep(time).await;
            result
        };
        let job = self.locks.lock("job").schedule(schedule, work);
        tokio::spawn(async { job.await.unwrap() })
    }

    async fn until(&self, minute: u32) {
        sleep_until(self.begin + minute * MINUTE).await;
    }

    /// Lets an instance of the service run until `minute`, then stops it.
    async fn stop_at(&self, minute: u32, replica: JoinHandle<()>) {
        self.until(minute).await;
        self.before_stop.replace((minute, self.times()));
        replica.abort();
    }

    fn times(&self) -> Times {
        let mut times = self.gauges.of_job();
        times.retain(|name, _| name.ends_with("_timestamp_seconds"));
        for time in times.values_mut() {
            // Unlike `max`, `clamp` preserves NaN.
            *time = (*time - f64::from(START)).clamp(0.0, f64::MAX);
        }
        times
    }

    /// Returns the time series for `promtool`, with one sample per minute. If an instance is still
    /// running, every sample has the gauge's current value. Otherwise, the samples have the value
    /// from `before_stop` until the minute when the last instance stopped, and the current value
    /// after that.
    fn series(&self, minutes: u32) -> Value {
        let times = self.times();
        let has_replica = !times["distlock_job_overdue_timestamp_seconds"].is_nan();
        let (stop, before_stop) = &*self.before_stop.borrow();

        let series = times.iter().map(|(name, value)| {
            // Write NaN as `NaN+0`, because `promtool` would parse `NaNx9` as a single word.
            let increment = if value.is_nan() { "+0" } else { "" };
            let values = if has_replica {
                format!("{value}x{minutes}")
            } else {
                format!(
                    "{}x{stop} {value}{increment}x{}",
                    before_stop[name],
                    minutes - stop
                )
            };
            json!({ "series": format!("{name}{{job=\"shop\",key=\"job\"}}"), "values": values })
        });
        series.collect()
    }

    /// Plays the events of the named test case.
    async fn play(&self, case: &str) {
        let hourly = || Schedule::every(HOUR);
        let works = |time| self.replica(hourly(), time, Ok(()));
        let fails = |schedule| self.replica(schedule, Duration::ZERO, Err("no paper"));
        match case {
            "each run succeeds" => drop(works(SECOND)),
            "the run has failed for good" => drop(fails(hourly().attempts(2))),
            "a further attempt is seconds away" => drop(fails(hourly().attempts(3))),
            "a trigger has succeeded after a failure" => {
                self.stop_at(65, fails(hourly())).await;
                works(SECOND);
                self.locks.trigger_job("job").await.unwrap();
            }
            "no replica: a run has succeeded" | "no replica: a due time was missed" => {
                self.stop_at(65, works(SECOND)).await;
            }
            "no replica: the job has just failed" | "no replica: the job has failed" => {
                self.stop_at(65, fails(hourly())).await;
            }
            "the job is paused after a failure" => {
                fails(hourly());
                self.until(65).await;
                self.locks.pause_job("job", None).await.unwrap();
            }
            "a replica is back after `start_within`" => {
                let punctual = || self.replica(hourly().start_within(MINUTE), SECOND, Ok(()));
                self.stop_at(1, punctual()).await;
                self.until(90).await;
                punctual();
            }
            "another holder keeps the lock" | "another holder delays the run" => {
                works(SECOND);
                std::mem::forget(self.locks.lock("job").acquire().await.unwrap());
            }
            _ => self.play_long_runs(case).await,
        }
    }

    async fn play_long_runs(&self, case: &str) {
        let works = |time| self.replica(Schedule::every(HOUR), time, Ok(()));
        match case {
            "a catch-up runs past the next due time" => {
                self.stop_at(1, works(SECOND)).await;
                self.until(119).await;
                works(20 * MINUTE);
            }
            "a run hangs" => drop(works(24 * HOUR)),
            "each repeat is interrupted" => {
                for minute in [70, 90, 110] {
                    self.stop_at(minute, works(HOUR)).await;
                }
                works(HOUR);
            }
            "an old schedule has had the last run" => {
                let old = self.replica(Schedule::every(MINUTE), SECOND, Ok(()));
                self.until(5).await;
                works(SECOND);
                self.stop_at(10, old).await;
            }
            "no replica: a run was interrupted" => self.stop_at(61, works(HOUR)).await,
            "no replica: a trigger was interrupted" => {
                let replica = works(HOUR);
                self.until(1).await;
                self.locks.trigger_job("job").await.unwrap();
                self.stop_at(2, replica).await;
            }
            _ => panic!("`{case}` has no script"),
        }
    }
}

/// Runs a case until `second`, and returns the job's problem and the series of its gauges.
async fn judge(case: &str, second: u32) -> (Option<JobProblem>, Value) {
    follow_tokio_clock(UNIX_EPOCH + START * SECOND);
    let gauges = Gauges::default();
    let _local = metrics::set_default_local_recorder(&gauges);
    let locks = LockManager::builder().store(TestStore::new()).build().await;
    let world = World {
        locks: locks.unwrap(),
        begin: Instant::now(),
        gauges: gauges.clone(),
        before_stop: RefCell::default(),
    };

    world.play(case).await;
    sleep_until(world.begin + second * SECOND).await;

    let status = world.locks.job_status("job").await.unwrap().unwrap();
    assert_eq!(status.schedule, "every 3600s", "{case}");
    (status.problem, world.series(second / 60 + 1))
}

/// Builds a `promtool` test: given these series, the alert for `problem` must fire. If there is no
/// problem, no alert may fire.
fn alert_test(case: &str, second: u32, problem: Option<JobProblem>, series: &Value) -> Value {
    let alert = problem.map_or("DistlockJob.*", |problem| match problem {
        Failed => "DistlockJobFailed",
        Hanging => "DistlockJobHangs",
        _ => "DistlockJobOverdue",
    });
    let firing = format!("count(ALERTS{{alertname=~\"{alert}\",alertstate=\"firing\"}})");
    let expected = Vec::from_iter(problem.map(|_| json!({ "labels": "{}", "value": 1 })));
    json!({
        "name": case,
        "interval": "1m",
        "input_series": series,
        "promql_expr_test": [{ "expr": firing, "eval_time": format!("{second}s"), "exp_samples": expected }],
    })
}

#[test]
fn alerts_fire_for_the_same_problems_that_the_job_status_reports() {
    let mut tests = Vec::new();
    for (case, second, expected) in CASES {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build().unwrap();
        let (problem, series) = runtime.block_on(judge(case, second));
        assert_eq!(problem, expected, "{case}");
        tests.push(format!("  {}", alert_test(case, second, expected, &series)));
    }
    let rules = "../../docs/observability/prometheus/alerts.yml";
    let tests = tests.join(",\n");
    let file = format!("{{\"rule_files\": [\"{rules}\"], \"tests\": [\n{tests}\n]}}\n");
    if std::env::var_os("OVERWRITE").is_some() {
        std::fs::write(FILE, &file).unwrap();
    }
    let recorded = std::fs::read_to_string(FILE).unwrap();
    assert_eq!(
        file, recorded,
        "the gauges have changed; accept them with OVERWRITE=true"
    );
}
