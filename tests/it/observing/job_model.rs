//! Model-based tests for the rule that decides whether a job needs attention.
//!
//! A real job runs through sequences of events on virtual time. After each event, the job's gauges
//! and `JobStatus::problem`, which the CLI displays, must agree with [`Model`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use distlock::test_util::{TestStore, follow_tokio_clock};
use distlock::{JobOutcome, JobProblem, LockManager, Schedule};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until};

use self::Ending::{Failure, Success};
use super::gauges::Gauges;

const START: Duration = Duration::from_hours(499_656);
const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const PERIOD: Duration = Duration::from_mins(15);

/// How long after a run's scheduled time the test checks the job. This is shorter than
/// `START_WITHIN`, so the run can still start when the check happens.
const JUDGED_AFTER: Duration = Duration::from_mins(6);
const START_WITHIN: Duration = Duration::from_mins(7);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    Success,
    Failure,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    /// The next run becomes due while an instance of the service is running.
    Due(Ending),
    /// The next run becomes due while no instance is running. An instance is started again for the
    /// following run.
    Missed,
    Trigger(Ending),
    /// A triggered run starts just before the next scheduled run is due. By the time the triggered
    /// run succeeds, it is too late to start the scheduled one.
    LongTrigger,
    /// An operator reruns the job for the latest period in which it wasn't paused.
    RedoLatest(Ending),
    /// An operator reruns the job for an older period: the one before the period that `RedoLatest`
    /// reruns.
    RedoOlder(Ending),
    PauseOrResume,
}

const EVENTS: [Event; 11] = [
    Event::Due(Success),
    Event::Due(Failure),
    Event::Missed,
    Event::Trigger(Success),
    Event::Trigger(Failure),
    Event::LongTrigger,
    Event::RedoLatest(Success),
    Event::RedoLatest(Failure),
    Event::RedoOlder(Success),
    Event::RedoOlder(Failure),
    Event::PauseOrResume,
];

#[derive(Default)]
struct Model {
    alarm: Option<JobProblem>,
    is_paused: bool,
}

impl Model {
    /// Applies `event`, and returns the problem that the job is now expected to report, if any.
    fn after(&mut self, event: Event) -> Option<JobProblem> {
        match event {
            Event::Due(_) | Event::Missed if self.is_paused => {}
            Event::LongTrigger if self.is_paused => self.alarm = None,
            Event::Due(Success) | Event::Trigger(Success) | Event::RedoLatest(Success) => {
                self.alarm = None;
            }
            Event::Due(Failure) => self.alarm = Some(JobProblem::Failed),
            Event::Missed | Event::LongTrigger => self.alarm = Some(JobProblem::Overdue),
            Event::Trigger(Failure) | Event::RedoLatest(Failure) | Event::RedoOlder(_) => {}
            Event::PauseOrResume => self.is_paused = !self.is_paused,
        }
        if self.is_paused { None } else { self.alarm }
    }
}

/// The state of one test: a job that runs on at most one instance (replica) of a service, and that
/// an operator controls.
struct World {
    locks: LockManager,
    begin: Instant,
    replica: Option<JoinHandle<()>>,
    fails: Arc<AtomicBool>,
    is_slow: Arc<AtomicBool>,
    is_paused: bool,
    /// The index of the current period. `unpaused_period` is the index of the last period in which
    /// the job wasn't paused.
    period: u32,
    unpaused_period: u32,
}

impl World {
    /// Starts the job, and waits until its first run has succeeded.
    async fn new() -> World {
        follow_tokio_clock(UNIX_EPOCH + START);
        let locks = LockManager::builder().store(TestStore::new()).build().await;
        let mut world = World {
            locks: locks.unwrap(),
            begin: Instant::now(),
            replica: None,
            fails: Arc::default(),
            is_slow: Arc::default(),
            is_paused: false,
            period: 0,
            unpaused_period: 0,
        };
        world.play(Event::Due(Success)).await;
        world
    }

    async fn play(&mut self, event: Event) {
        match event {
            Event::Due(ending) => {
                self.prepare_run(ending).await;
                self.pass_due_time().await;
            }
            Event::Missed => {
                self.replica.take().inspect(JoinHandle::abort);
                self.pass_due_time().await;
            }
            Event::Trigger(ending) => self.trigger(None, ending).await,
            Event::LongTrigger => {
                self.prepare_run(Success).await;
                sleep_until(self.begin + (self.period + 1) * PERIOD - 30 * SECOND).await;
                self.is_slow.store(true, Ordering::Relaxed);
                self.trigger(None, Success).await;
                self.pass_due_time().await;
            }
            Event::RedoLatest(ending) => self.trigger(Some(self.unpaused_period), ending).await,
            Event::RedoOlder(ending) => self.trigger(Some(self.unpaused_period - 1), ending).await,
            Event::PauseOrResume if self.is_paused => {
                assert!(self.locks.resume_job("job").await.unwrap());
                self.is_paused = false;
            }
            Event::PauseOrResume => {
                self.locks.pause_job("job", None).await.unwrap();
                self.is_paused = true;
            }
        }
        sleep(2 * SECOND).await;
    }

    /// Sets the outcome of the next run. If no instance is running, this waits until it is too late
    /// to catch up on the last scheduled run, and then starts an instance.
    async fn prepare_run(&mut self, ending: Ending) {
        self.fails.store(ending == Failure, Ordering::Relaxed);
        if self.replica.is_some() {
            return;
        }
        sleep_until(self.begin + self.period * PERIOD + START_WITHIN + MINUTE).await;

        let (fails, is_slow) = (self.fails.clone(), self.is_slow.clone());
        let work = move |_| {
            let fails = fails.load(Ordering::Relaxed);
            let is_slow = is_slow.swap(false, Ordering::Relaxed);
            async move {
                if is_slow {
                    sleep(START_WITHIN + MINUTE).await;
                }
                if fails { Err("no paper") } else { Ok(()) }
            }
        };
        let schedule = Schedule::every(PERIOD).start_within(START_WITHIN);
        let job = self.locks.lock("job").schedule(schedule, work);
        self.replica = Some(tokio::spawn(async { job.await.unwrap() }));
        sleep(2 * SECOND).await;
    }

    async fn pass_due_time(&mut self) {
        self.period += 1;
        if !self.is_paused {
            self.unpaused_period = self.period;
        }
        sleep_until(self.begin + self.period * PERIOD + JUDGED_AFTER).await;
    }

    async fn trigger(&mut self, redone: Option<u32>, ending: Ending) {
        self.prepare_run(ending).await;
        let triggered = match redone {
            Some(period) => {
                let due = UNIX_EPOCH + START + period * PERIOD;
                self.locks.trigger_job_for("job", due).await
            }
            None => self.locks.trigger_job("job").await,
        };

        let outcome = triggered.unwrap().wait().await.unwrap().outcome;
        assert_eq!(outcome == JobOutcome::Succeeded, ending == Success);
    }
}

/// The latest values of the recording rules that the alerts use.
#[derive(Default)]
struct Recorded {
    has_failed: bool,
    overdue: f64,
}

impl Recorded {
    /// Reads the job's gauges. If no instance is running, the previous values are kept.
    fn update(&mut self, gauges: &Gauges) {
        let gauges = gauges.of_job();
        let time = |name: &str| gauges[&format!("distlock_job_{name}_timestamp_seconds")];
        if !time("overdue").is_nan() {
            self.has_failed = time("failure") > time("last_success");
            self.overdue = time("overdue");
        }
    }
}

async fn compare(events: &[Event]) {
    let gauges = Gauges::default();
    let _local = metrics::set_default_local_recorder(&gauges);
    let (mut world, mut model) = (World::new().await, Model::default());
    let mut recorded = Recorded::default();
    recorded.update(&gauges);

    for (index, &event) in events.iter().enumerate() {
        world.play(event).await;
        let (expected, played) = (model.after(event), &events[..=index]);

        let status = world.locks.job_status("job").await.unwrap().unwrap();
        assert_eq!(status.problem, expected, "after {played:?}");

        recorded.update(&gauges);
        let has_failed = recorded.has_failed;
        let is_overdue = (START + world.begin.elapsed()).as_secs_f64() > recorded.overdue;

        // The failed alert and the overdue alert may both fire for one job. If a run becomes due
        // while no instance is running, the alerts treat the job as overdue even if it is paused.
        // The reason is that no instance would be there to report the end of the pause.
        let agrees = match expected {
            _ if world.replica.is_none() => is_overdue,
            Some(JobProblem::Failed) => has_failed,
            Some(_) => is_overdue,
            None => !has_failed && !is_overdue,
        };
        assert!(
            agrees,
            "failed: {has_failed}, overdue: {is_overdue} after {played:?}"
        );
    }
}

fn check(events: &[Event]) {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_time().start_paused(true).build().unwrap();
    runtime.block_on(compare(events));
}

#[test]
#[ignore = "needs much CPU time"]
fn job_health_matches_the_model_for_every_sequence_of_three_events() {
    for first in EVENTS {
        for second in EVENTS {
            for third in EVENTS {
                check(&[first, second, third]);
            }
        }
    }
}

/// This test uses longer sequences, so that the job is paused several times. Repeated pauses need
/// testing because the job's state stores only the latest pause.
#[test]
fn job_health_matches_the_model_for_every_sequence_of_pauses_and_missed_runs() {
    for bits in 0..1 << 7 {
        let event = |bit: u8| [Event::Missed, Event::PauseOrResume][bits >> bit & 1];
        let events: Vec<_> = (0..7).map(event).chain([Event::Trigger(Failure)]).collect();
        check(&events);
    }
}

#[test]
#[ignore = "needs much CPU time"]
fn job_health_matches_the_model_for_long_random_sequences_of_events() {
    let mut random = fastrand::Rng::with_seed(1);
    for _ in 0..60 {
        // Thirty events are enough to push the earliest runs out of the job's history.
        let events: Vec<_> = (0..30).map(|_| random.choice(EVENTS).unwrap()).collect();
        check(&events);
    }
}
