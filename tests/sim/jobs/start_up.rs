//! Tests that registering many jobs doesn't delay the runs that are due. A replica registers its
//! jobs at startup, and registers them again every 100 days. Each 100-day period is called an
//! *era*.

use futures_util::FutureExt;
use serde_json::Value;

use super::older::get_or_save;
use super::*;
use crate::base::clock::unix_millis;
use crate::sim::link::now;
use crate::store::Store;

/// The number of infrequent jobs. The simulated store needs several seconds to register them.
const JOBS: usize = 1_000;

/// The time from the start of the simulation until the next era (100-day period) begins, and jobs
/// are registered again.
const UNTIL_NEW_ERA: Duration = Duration::from_hours(81 * 24);

/// How late each run of the once-per-second job started.
type Delays = Arc<Mutex<Vec<Duration>>>;

impl World {
    /// Starts a replica whose clock is fast by `ahead`. The replica schedules `JOBS` jobs with the
    /// given `period`, followed by one job that runs every second.
    async fn start_many(&self, ahead: Duration, period: Duration) -> Delays {
        let ahead = ahead.as_secs().try_into().unwrap();
        let Replica { process, locks } = self.process(0, ahead).await;
        for number in 0..JOBS {
            let work = |_| async { Ok::<_, LockError>(()) };
            let job = locks.lock(format!("job:{number}"));
            process.spawn(job.schedule(Schedule::every(period), work));
        }

        let delays = Delays::default();
        let noted = delays.clone();
        let work = move |run: JobRun| {
            let now = UNIX_EPOCH + Duration::from_millis(unix_millis());
            noted
                .lock()
                .unwrap()
                .push(now.duration_since(run.due).unwrap());
            async { Ok::<_, LockError>(()) }
        };
        process.spawn(
            locks
                .lock("frequent")
                .schedule(Schedule::every(SECOND), work),
        );
        delays
    }

    /// Reads the registration of the last infrequent job, and returns the era (the 100-day period)
    /// in which it was written.
    async fn listed_era(&self) -> Value {
        let key = format!("job:{}%distlock.job", JOBS - 1);
        let read = async move |locks| get_or_save(&locks, &key, Value::Null).await;
        self.operate(read).await
    }
}

fn assert_punctual(delays: &Delays, runs: usize) {
    let delays = delays.lock().unwrap();
    assert_eq!(delays.len(), runs, "{delays:?}");
    assert!(
        delays.iter().all(|delay| *delay < SECOND / 10),
        "{delays:?}"
    );
}

#[test]
fn a_due_run_does_not_wait_for_the_registration_of_other_jobs() {
    run(0, async || {
        let world = World::new();
        let delays = world.start_many(Duration::ZERO, 365 * PERIOD).await;
        until(20 * SECOND + SECOND / 2).await;

        assert_punctual(&delays, 20);
        assert_eq!(world.listed_era().await, 208);
    });
}

#[test]
#[ignore = "needs much CPU time"]
fn the_periodic_re_registration_of_jobs_does_not_delay_their_runs() {
    run(0, async || {
        let world = World::new();
        let ahead = UNTIL_NEW_ERA.saturating_sub(30 * SECOND);
        let delays = world.start_many(ahead, 365 * PERIOD).await;
        until(29 * SECOND).await;
        assert_eq!(world.listed_era().await, 208);

        until(100 * SECOND + SECOND / 2).await;
        assert_punctual(&delays, 100);
        assert_eq!(world.listed_era().await, 209);
    });
}

#[test]
#[ignore = "needs much CPU time"]
fn due_runs_take_priority_over_the_periodic_re_registration_of_jobs() {
    run(0, async || {
        let world = World::new();
        world
            .start_many(UNTIL_NEW_ERA.saturating_sub(30 * SECOND), PERIOD)
            .await;

        // The runs become due at 30 s. They can all finish within eight seconds only if they take
        // priority over registration. The simulated store can start 150 runs per second, but far
        // fewer while jobs are being registered.
        until(38 * SECOND).await;
        for number in 0..JOBS {
            let key = format!("job:{number}@{}", (BEGINNING + UNTIL_NEW_ERA).as_secs());
            let lock = crate::request::key_only(&key, SECOND);
            let outcome = world.server.step(|store| now(store.result(lock)));
            assert!(outcome.unwrap().is_some(), "{key} hasn't run");
        }

        until(60 * SECOND).await;
        assert_eq!(world.listed_era().await, 209);
    });
}

#[test]
#[ignore = "needs much CPU time"]
fn constant_overload_does_not_starve_a_catch_up_run() {
    run(0, async || {
        let mut world = World::new();
        let daily = || Schedule::every(PERIOD);
        let old = world.join(0, daily(), SECOND).await;
        sleep(MINUTE).await;
        old.shut_down(MINUTE).await;
        until(PERIOD + HOUR).await;

        // Make the store so slow that some of these jobs are always waiting for their turn.
        world.late = 0.5;
        let Replica { process, locks } = world.process(1, 0).await;
        for number in 0..60 {
            let work = |_| async { Ok::<_, LockError>(()) };
            let job = locks.lock(format!("job:{number}"));
            process.spawn(job.schedule(Schedule::every(10 * SECOND), work));
        }
        sleep(MINUTE).await;

        let runs = world.runs.clone();
        let work = move |run| take_steps(runs.clone(), run, 1, SECOND).map(Ok::<_, LockError>);
        process.spawn(locks.lock("job").schedule(daily(), work));
        sleep(59 * SECOND).await;
        assert!(world.runs().is_empty(), "the replica isn't overloaded");

        sleep(10 * MINUTE).await;
        assert_eq!(world.runs().len(), 1);
    });
}
