//! Tests scheduled jobs in the simulation, which starts at midnight UTC. A *replica* is one
//! instance of the service that runs the job.

mod conflicts;
mod crashes;
mod interruptions;
mod load;
mod losses;
mod older;
mod operating;
mod order;
mod random;
mod removal;
mod retries;
mod shutdowns;
mod standbys;
mod start_up;
mod status;
mod takeover;
mod traps;
mod turns;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::time::sleep;

use super::from_environment;
use super::link::{Link, Server};
use super::{Process, age, run};
use crate::JobOutcome::{self, Failed, Interrupted, Skipped, Succeeded};
use crate::{JobRun, JobRunStatus, JobStatus, LockError, LockManager, Schedule};

const BEGINNING: Duration = Duration::from_hours(499_656);
const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3_600);

struct World {
    server: Arc<Server>,
    runs: Arc<Mutex<Vec<Run>>>,
    /// The fraction of requests and replies that are delayed.
    late: f64,
}

/// One run of the job. All times are relative to the start of the simulation.
#[derive(Clone, Debug)]
struct Run {
    due: Duration,
    attempt: u32,
    replica: usize,
    start: Duration,
    last_step: Duration,
    is_triggered: bool,
}

struct Replica {
    process: Arc<Process>,
    locks: LockManager,
}

impl World {
    fn new() -> World {
        World {
            server: Server::new(Process::new(0, 0.0)),
            runs: Arc::default(),
            late: 0.0,
        }
    }

    /// Starts a replica whose clock is `ahead` seconds fast. `job` is the schedule and the duration
    /// of each run. A run records its progress once per second, and then returns the result of
    /// calling `ends`.
    async fn start(
        &self,
        name: usize,
        ahead: i64,
        job: (Schedule, Duration),
        ends: fn() -> Result<(), String>,
    ) -> Replica {
        let (schedule, time) = job;
        let Replica { process, locks } = self.process(name, ahead).await;
        let runs = self.runs.clone();
        let work = move |run| {
            let steps = take_steps(runs.clone(), run, name, time);
            async move {
                steps.await;
                ends()
            }
        };
        let request = locks.lock("job").max_hold(11 * MINUTE);
        process.spawn(async move { request.schedule(schedule, work).await.unwrap() });
        Replica { process, locks }
    }

    /// Starts a process that has a lock manager but no job.
    async fn process(&self, name: usize, ahead: i64) -> Replica {
        let process = Process::new(name, 0.000_01);
        set_clock(&process, ahead);
        let link = Link {
            server: self.server.clone(),
            lost: 0.0,
            late: self.late,
            flaw: None,
            batches: None,
        };
        let builder = LockManager::builder().owner(format!("web-{name}"));
        let build = async { builder.store(link).build_lazy().unwrap() };
        let locks = process.spawn(build).await.unwrap();
        Replica { process, locks }
    }

    /// Runs `command` in a new process, as an operator does.
    async fn operate<F>(&self, command: impl FnOnce(LockManager) -> F) -> F::Output
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let Replica { process, locks } = self.process(9, 0).await;
        process.spawn(command(locks)).await.unwrap()
    }

    async fn status(&self) -> JobStatus {
        let status = self.operate(async |locks| locks.job_status("job").await);
        status.await.unwrap().expect("the job has a state")
    }

    /// Returns the job's history, oldest run first. Each entry holds the run's scheduled time in
    /// minutes and its outcome.
    async fn history(&self) -> Vec<(u64, JobOutcome)> {
        let entry = |run: &JobRunStatus| (since_beginning(run.due).as_secs() / 60, run.outcome);
        self.status()
            .await
            .history
            .iter()
            .rev()
            .map(entry)
            .collect()
    }

    fn runs(&self) -> Vec<Run> {
        self.runs.lock().unwrap().clone()
    }
}

impl Replica {
    async fn shut_down(&self, deadline: Duration) {
        let locks = self.locks.clone();
        self.process
            .spawn(async move { locks.shutdown(deadline).await })
            .await
            .unwrap();
    }
}

async fn take_steps(runs: Arc<Mutex<Vec<Run>>>, run: JobRun, replica: usize, time: Duration) {
    let due = since_beginning(run.due);
    let (start, index) = (age(), runs.lock().unwrap().len());
    runs.lock().unwrap().push(Run {
        due,
        attempt: run.attempt,
        replica,
        start,
        last_step: start,
        is_triggered: run.is_triggered,
    });
    while age() < start + time {
        sleep(SECOND).await;
        runs.lock().unwrap()[index].last_step = age();
    }
}

fn since_beginning(time: SystemTime) -> Duration {
    time.duration_since(UNIX_EPOCH + BEGINNING).unwrap()
}

fn set_clock(process: &Arc<Process>, ahead: i64) {
    let (time, skew) = (BEGINNING + age(), Duration::from_secs(ahead.unsigned_abs()));
    process.set_clock(if ahead < 0 {
        time.saturating_sub(skew)
    } else {
        time + skew
    });
}

async fn until(time: Duration) {
    sleep(time.saturating_sub(age())).await;
}

const PERIOD: Duration = Duration::from_hours(24);
const WORK: Duration = Duration::from_secs(20);

/// The maximum clock skew, in seconds.
const SKEW: i64 = 600;

async fn replica(world: &World, name: usize) -> Replica {
    world
        .start(
            name,
            fastrand::i64(-SKEW..SKEW),
            (Schedule::every(PERIOD), WORK),
            || Ok(()),
        )
        .await
}

/// Injects one random fault during a run. Returns whether the fault may cause the run to be
/// repeated.
async fn fault(world: &World, replicas: &mut [Replica], runner: usize) -> bool {
    let index = if fastrand::bool() {
        runner
    } else {
        fastrand::usize(..replicas.len())
    };
    let (victim, time) = (&replicas[index], SECOND * fastrand::u32(1..120));
    match fastrand::u8(..6) {
        0 => {
            victim.process.crash();
            replicas[index] = replica(world, index).await;
            index == runner
        }
        1 => {
            victim.process.freeze(time);
            index == runner
        }
        2 => {
            world.server.cut(time);
            // An outage of up to 10 s can't cause the run to be repeated. The lease has at least
            // two thirds of its ttl left when the outage starts, so the replica can still renew it
            // after the outage.
            time > 10 * SECOND
        }
        3 => {
            let deadline = if fastrand::bool() { SECOND } else { 2 * WORK };
            for (name, old) in replicas.iter_mut().enumerate() {
                old.shut_down(deadline).await;
                *old = replica(world, name).await;
            }
            deadline < WORK
        }
        4 => {
            set_clock(&victim.process, fastrand::i64(-SKEW..SKEW));
            false
        }
        _ => false,
    }
}

#[test]
#[ignore = "needs much CPU time"]
fn five_replicas_run_a_daily_job_for_a_year_under_random_faults() {
    let first = from_environment("SIM_SEED", 1);
    (first..first + from_environment("SIM_COUNT", 1)).for_each(year);
}

fn year(seed: u64) {
    run(seed, async || {
        let (world, mut replicas, mut may_repeat) = (World::new(), Vec::new(), BTreeMap::new());
        until(HOUR).await;
        for name in 0..5 {
            replicas.push(replica(&world, name).await);
        }
        for due in (1..=365).map(|number| PERIOD * number) {
            // Freeze the replicas between runs to speed up the test. Idle replicas only read their
            // clocks, but simulating that would take most of the test's running time.
            until(due.saturating_sub(23 * HOUR)).await;
            for replica in &replicas {
                replica.process.freeze(22 * HOUR);
            }
            until(due.saturating_sub(20 * MINUTE)).await;
            let runner = loop {
                assert!(age() < due + HOUR, "seed {seed}: nobody ran {due:?}");
                sleep(SECOND * fastrand::u32(1..15)).await;
                if let Some(run) = world
                    .runs
                    .lock()
                    .unwrap()
                    .last()
                    .filter(|run| run.due == due)
                {
                    break run.replica;
                }
            };
            may_repeat.insert(due, fault(&world, &mut replicas, runner).await);
        }
        sleep(HOUR).await;
        judge(&world.runs(), &may_repeat, seed);
    });
}

fn judge(runs: &[Run], may_repeat: &BTreeMap<Duration, bool>, seed: u64) {
    for pair in runs.windows(2) {
        assert!(
            pair[0].last_step <= pair[1].start,
            "seed {seed}: an overlap in {pair:?}"
        );
    }
    for (due, may_repeat) in may_repeat {
        let own: Vec<_> = runs.iter().filter(|run| run.due == *due).collect();
        assert!(
            own.len() == 1 || *may_repeat,
            "seed {seed}: a repeat in {own:?}"
        );
        assert!(
            own.last()
                .is_some_and(|run| run.last_step >= run.start + WORK),
            "seed {seed}: no end in {own:?}"
        );
    }
    assert!(
        runs.iter().all(|run| may_repeat.contains_key(&run.due)),
        "seed {seed}: a run wasn't due"
    );
    assert!(
        runs.len() > may_repeat.len(),
        "seed {seed}: no fault has interrupted a run"
    );
}
