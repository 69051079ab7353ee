//! Tests for `LockManager::stop_job`, on virtual time. Each test starts one second after a run of
//! the job was due.

use std::sync::Mutex;

use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use super::*;
use crate::events::{capture_logs, logs_containing};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);

/// The reference point for all times in these tests. It is midnight UTC.
const BEGINNING: Duration = Duration::from_hours(499_656);

/// Two instances (replicas) of a service, and a log of their job's runs. Each run takes 20 s.
struct World {
    key: String,
    store: TestStore,
    replicas: [LockManager; 2],
    /// The scheduled time of each run, in minutes. Each run adds its entry twice: when it starts
    /// and when it ends.
    runs: Arc<Mutex<Vec<u64>>>,
}

impl World {
    /// Creates the two instances. `key` has to be unique, because all tests share one log.
    fn new(key: &str) -> World {
        capture_logs();
        follow_tokio_clock(UNIX_EPOCH + BEGINNING + SECOND);

        let store = TestStore::new();
        let replica = |owner| LockManager::builder().store(store.clone()).owner(owner);
        World {
            key: key.to_owned(),
            replicas: ["first", "second"].map(|owner| replica(owner).build_lazy().unwrap()),
            store,
            runs: Arc::default(),
        }
    }

    fn start(&self, replica: usize, period: Duration) -> JoinHandle<Result<(), LockError>> {
        let runs = self.runs.clone();
        let request = self.replicas[replica].lock(&self.key);

        tokio::spawn(request.schedule(Schedule::every(period), move |run| {
            let runs = runs.clone();
            let due = run.due.duration_since(UNIX_EPOCH + BEGINNING).unwrap();
            async move {
                runs.lock().unwrap().push(due.as_secs() / 60);
                sleep(20 * SECOND).await;
                runs.lock().unwrap().push(due.as_secs() / 60);
                Ok::<_, LockError>(())
            }
        }))
    }

    async fn stop(&self, replica: usize) -> bool {
        in_time(self.replicas[replica].stop_job(&self.key)).await
    }

    fn runs(&self) -> Vec<u64> {
        self.runs.lock().unwrap().clone()
    }

    fn assert_no_warning(&self) {
        for level in [Level::WARN, Level::ERROR] {
            assert_eq!(logs_containing(level, &self.key), [""; 0]);
        }
    }
}

/// Awaits `future` with a deadline, so that the test doesn't hang if a job fails to stop.
async fn in_time<F: Future>(future: F) -> F::Output {
    timeout(10 * MINUTE, future)
        .await
        .expect("it ends within ten minutes of virtual time")
}

#[tokio::test(start_paused = true)]
async fn a_run_in_progress_finishes_after_the_job_restarts_with_a_new_schedule() {
    let world = World::new("stopping:changed");
    let old = world.start(0, MINUTE);
    sleep(65 * SECOND).await;

    assert!(!world.stop(1).await, "another lock manager has no such job");
    assert!(world.stop(0).await && !world.stop(0).await);
    world.start(0, 30 * MINUTE);
    assert_eq!(world.runs(), [1]);
    in_time(old).await.unwrap().unwrap();

    for _ in 0..31 {
        let status = world.replicas[1].job_status(&world.key).await;
        let status = status.unwrap().unwrap();
        assert_eq!((&*status.schedule, status.problem), ("every 1800s", None));
        sleep(MINUTE).await;
    }
    assert_eq!(world.runs(), [1, 1, 30, 30]);
    world.assert_no_warning();
}

#[tokio::test(start_paused = true)]
async fn a_job_can_call_stop_job_and_remove_job_on_its_own_key() {
    #[scheduled(key = "stopping:itself", every = "1m", manager = locks)]
    async fn job(locks: LockManager, runs: Arc<Mutex<Vec<u64>>>) -> Result<(), LockError> {
        assert!(locks.stop_job("stopping:itself").await);
        assert!(locks.remove_job("stopping:itself").await?);
        sleep(SECOND).await;
        runs.lock().unwrap().push(1);
        Ok(())
    }

    let world = World::new("stopping:itself");
    let job = tokio::spawn(job(world.replicas[0].clone(), world.runs.clone()));
    in_time(job).await.unwrap().unwrap();

    assert_eq!(world.runs(), [1]);
    assert_eq!(
        world.replicas[1].job_status(&world.key).await.unwrap(),
        None
    );
    world.assert_no_warning();
}

/// One instance is waiting for the job's lock. The other is waiting for the per-run lock, which
/// decides who executes a scheduled run.
#[tokio::test(start_paused = true)]
async fn a_job_that_is_waiting_for_a_lock_stops_immediately() {
    let world = World::new("stopping:waiting");
    let _held = world.replicas[0].lock(&world.key).acquire().await.unwrap();
    let first = world.start(0, MINUTE);
    sleep(61 * SECOND).await;
    let second = world.start(1, MINUTE);
    sleep(10 * SECOND).await;

    let begin = Instant::now();
    for (replica, job) in [(1, second), (0, first)] {
        assert!(world.stop(replica).await);
        in_time(job).await.unwrap().unwrap();
    }

    assert!(begin.elapsed() < SECOND && world.runs().is_empty());
    world.assert_no_warning();
}

/// Two instances each call `stop_job` and `remove_job`, and the test tries all 24 orderings of these
/// four calls. It also varies when the first call is made, the pause between the calls, and the
/// latency of the store.
#[test]
fn calling_stop_job_and_remove_job_in_any_order_leaves_no_job_state_in_the_store() {
    let orders = (0..256).map(|code| [0, 2, 4, 6].map(|shift| code >> shift & 3));
    for order in orders.filter(|order| (0..4).all(|step| order.contains(&step))) {
        for begin in [100, 30_000, 59_500, 65_000, 79_500] {
            for (pause, delay) in [(0, 0), (3_000, 0), (50_000, 0), (0, 300), (3_000, 300)] {
                // On a slow store, `remove_job` finds nothing to delete until the job has been
                // registered. Skip the cases that start before then, unless their last call is
                // `remove_job`.
                if begin < delay && order[3] < 2 {
                    continue;
                }

                let mut runtime = tokio::runtime::Builder::new_current_thread();
                let runtime = runtime.enable_time().start_paused(true).build().unwrap();
                runtime.block_on(remove(
                    order,
                    [begin, pause, delay].map(Duration::from_millis),
                ));
            }
        }
    }
}

/// Makes the four calls in the given `order`. The numbers 0 and 1 stand for `stop_job` on the first
/// and second instance, and 2 and 3 stand for `remove_job` on those instances.
async fn remove(order: [usize; 4], times: [Duration; 3]) {
    let [begin, pause, delay] = times;
    let key = format!("stopping:{order:?}{times:?}");
    let world = World::new(&key);
    world.store.delay(delay);
    let jobs = [0, 1].map(|replica| world.start(replica, MINUTE));

    sleep(begin).await;
    for step in order {
        match step {
            0 | 1 => assert!(world.stop(step).await),
            _ => {
                in_time(world.replicas[step - 2].remove_job(&key))
                    .await
                    .unwrap();
            }
        }
        sleep(pause).await;
    }
    for job in jobs {
        in_time(job).await.unwrap().unwrap();
    }

    let runs = world.runs();
    let each_once: Vec<_> = (1..).flat_map(|due| [due, due]).take(runs.len()).collect();
    assert!(
        runs == each_once && runs.len().is_multiple_of(2),
        "{key}: {runs:?}"
    );
    world.assert_no_warning();

    let locks = &world.replicas[0];
    assert_eq!(locks.job_status(&key).await.unwrap(), None);
    sleep(25 * 60 * MINUTE).await;
    for record in ["@status", "%distlock.job"] {
        let record = format!("{key}{record}");
        let lock = distlock::store::Lock::new(&record, "", SECOND);
        assert_eq!(locks.store().result(lock).await.unwrap(), None, "{record}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_instance_that_executes_a_run_logs_it() {
    let world = World::new("stopping:quiet");
    let _jobs = [0, 1].map(|replica| world.start(replica, MINUTE));
    sleep(150 * SECOND).await;

    // Expect each instance to log its schedule once, and each run to log its start and its end.
    // Ignore the lines which report that a lock was held for a long time.
    let mut lines = logs_containing(Level::INFO, &world.key);
    lines.retain(|line| !line.contains("held_for"));
    assert_eq!(lines.len(), 2 + 2 * 2, "{lines:#?}");
}

#[tokio::test(start_paused = true)]
async fn an_aborted_run_and_an_invalid_schedule_are_logged_with_the_job_key() {
    let world = World::new("stopping:aborted");
    let job = world.start(0, MINUTE);
    sleep(65 * SECOND).await;
    job.abort();
    in_time(job).await.unwrap_err();
    assert!(logs_containing(Level::WARN, &world.key)[0].contains("stop the job with `stop_job`"));

    in_time(world.start(0, Duration::ZERO))
        .await
        .unwrap()
        .unwrap_err();
    assert!(logs_containing(Level::ERROR, &world.key)[0].contains("job can't be scheduled"));
}

#[tokio::test(start_paused = true)]
async fn switching_back_to_an_earlier_schedule_does_not_count_as_missed_runs() {
    let world = World::new("stopping:back");
    world.start(0, MINUTE);
    sleep(90 * SECOND).await;

    for (period, time) in [(600 * MINUTE, 20 * MINUTE), (MINUTE, MINUTE)] {
        assert!(world.stop(0).await);
        world.start(0, period);
        sleep(time).await;
    }

    assert_eq!(world.runs(), [1, 1, 22, 22]);
    world.assert_no_warning();
}

#[tokio::test(start_paused = true)]
async fn a_job_can_be_stopped_right_after_it_is_spawned() {
    let world = World::new("stopping:early");
    let job = world.start(0, MINUTE);

    assert!(world.stop(0).await);
    in_time(job).await.unwrap().unwrap();
}
