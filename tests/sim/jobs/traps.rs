//! Tests that jobs avoid common scheduler mistakes, such as extra runs after a restart, a schedule
//! change or a clock change.

use super::*;

pub(super) fn script(script: impl AsyncFn(World)) {
    for seed in 0..5 {
        run(seed, || script(World::new()));
    }
}

pub(super) fn hourly() -> Schedule {
    Schedule::every(HOUR)
}

impl World {
    pub(super) async fn join(&self, name: usize, schedule: Schedule, time: Duration) -> Replica {
        self.start(name, 0, (schedule, time), || Ok(())).await
    }

    /// Waits until `minute`, and returns the scheduled times of all runs so far, in minutes.
    pub(super) async fn dues_at(&self, minute: u32) -> Vec<u64> {
        until(minute * MINUTE).await;
        self.runs()
            .iter()
            .map(|run| run.due.as_secs() / 60)
            .collect()
    }
}

#[test]
fn a_new_job_waits_for_its_first_due_time() {
    script(async |world| {
        for name in 0..3 {
            sleep(7 * MINUTE).await;
            world.join(name, hourly(), SECOND).await;
        }
        assert_eq!(world.dues_at(59).await, [0; 0]);
        assert_eq!(world.dues_at(130).await, [60, 120]);
    });
}

#[test]
fn only_the_latest_missed_run_is_caught_up() {
    for (schedule, expected) in [
        (hourly(), &[60, 600][..]),
        (hourly().start_within(10 * MINUTE), &[60]),
    ] {
        script(async |world| {
            let old = world.join(0, schedule.clone(), SECOND).await;
            until(70 * MINUTE).await;
            old.shut_down(MINUTE).await;
            until(630 * MINUTE).await;
            for name in 1..3 {
                world.join(name, schedule.clone(), SECOND).await;
            }
            assert_eq!(world.dues_at(650).await, expected);
        });
    }
}

#[test]
fn only_the_latest_missed_run_is_caught_up_after_an_outage() {
    script(async |world| {
        world.join(0, Schedule::every(MINUTE), SECOND).await;
        until(90 * SECOND).await;
        world.server.cut(5 * MINUTE);
        until(450 * SECOND).await;
        assert_eq!(world.dues_at(7).await, [1, 6, 7]);
    });
}

#[test]
fn changing_the_schedule_does_not_start_an_extra_run() {
    script(async |world| {
        let old = world.join(0, hourly(), SECOND).await;
        until(105 * MINUTE).await;
        let new = world.join(1, Schedule::every(30 * MINUTE), SECOND).await;
        until(125 * MINUTE).await;
        old.shut_down(MINUTE).await;
        until(175 * MINUTE).await;
        new.shut_down(MINUTE).await;
        until(185 * MINUTE).await;
        world.join(2, hourly(), SECOND).await;
        // The run at minute 180 is caught up, because both schedules include it and no replica was
        // up at that time.
        assert_eq!(world.dues_at(245).await, [60, 120, 150, 180, 240]);
    });
}

#[test]
fn a_run_completed_under_the_old_schedule_is_not_repeated_under_the_new_one() {
    script(async |world| {
        let rare = || Schedule::every(12 * HOUR);
        until(710 * MINUTE).await;
        let old = world.start(0, 60, (hourly(), SECOND), || Ok(())).await;
        sleep(MINUTE).await;
        let new = world.join(1, rare(), SECOND).await;
        until(730 * MINUTE).await;
        tokio::join!(old.shut_down(MINUTE), new.shut_down(MINUTE));
        // By minute 1,200, the outcome that was saved under the hourly schedule has expired.
        until(1_200 * MINUTE).await;
        world.join(2, rare(), SECOND).await;
        assert_eq!(world.dues_at(1_210).await, [720]);
    });
}

#[test]
fn wiping_the_store_does_not_start_an_extra_run() {
    script(async |world| {
        let old = world.join(0, hourly(), SECOND).await;
        until(70 * MINUTE).await;
        old.shut_down(MINUTE).await;
        let world = World {
            runs: world.runs,
            ..World::new()
        };
        world.join(1, hourly(), SECOND).await;
        assert_eq!(world.dues_at(125).await, [60, 120]);
    });
}

#[test]
#[ignore = "needs much CPU time"]
fn at_most_one_run_queues_behind_a_slow_run() {
    script(async |world| {
        for name in 0..2 {
            world
                .join(name, Schedule::every(MINUTE), 200 * SECOND)
                .await;
        }
        assert_eq!(world.dues_at(9).await, [1, 4, 7]);
    });
}

#[test]
fn the_very_first_run_is_retried_if_a_restart_interrupts_it() {
    script(async |world| {
        let old = world.join(0, hourly(), 10 * MINUTE).await;
        until(65 * MINUTE).await;
        old.shut_down(SECOND).await;
        world.join(1, hourly(), SECOND).await;
        assert_eq!(world.dues_at(70).await, [60, 60]);
    });
}

#[test]
#[ignore = "needs much CPU time"]
fn attempts_are_counted_across_all_replicas() {
    let fails: fn() -> Result<(), String> = || Err("no paper".to_owned());
    for (ends, time, cause) in [
        (fails, SECOND, "no paper"),
        (|| panic!("a jam"), SECOND, "a jam"),
        (fails, HOUR, "max_hold"),
    ] {
        run(0, async || {
            let (world, mut replicas) = (World::new(), Vec::new());
            for name in 0..3 {
                replicas.push(
                    world
                        .start(name, 0, (Schedule::every(PERIOD).attempts(3), time), ends)
                        .await,
                );
            }
            until(2 * PERIOD + SECOND).await;
            assert_eq!(
                world
                    .runs()
                    .iter()
                    .map(|run| run.attempt)
                    .collect::<Vec<_>>(),
                [1, 2, 3, 1]
            );
            let locks = replicas[0].locks.clone();
            let status = replicas[0]
                .process
                .spawn(async move { locks.job_status("job").await })
                .await;
            let status = status.unwrap().unwrap().unwrap();
            assert!(
                status.last_error.is_some_and(|error| error.contains(cause))
                    && status.last_success.is_none()
            );
        });
    }
}

#[test]
fn setting_the_clock_back_does_not_repeat_runs() {
    script(async |world| {
        let replica = world.join(0, hourly(), SECOND).await;
        until(125 * MINUTE).await;
        set_clock(&replica.process, -2 * 3_600);
        assert_eq!(world.dues_at(305).await, [60, 120, 180]);
    });
}

#[test]
fn a_run_that_finishes_during_a_shutdown_is_recorded() {
    script(async |world| {
        let old = world.join(0, hourly(), MINUTE).await;
        until(HOUR + 10 * SECOND).await;
        old.shut_down(HOUR).await;
        let new = world.join(1, hourly(), SECOND).await;
        let status = new
            .process
            .spawn(async move { new.locks.job_status("job").await })
            .await;
        assert_eq!(
            status.unwrap().unwrap().unwrap().last_due,
            Some(UNIX_EPOCH + BEGINNING + HOUR)
        );
        assert_eq!(world.dues_at(70).await, [60]);
    });
}

#[test]
fn a_failed_run_is_retried_on_a_different_replica() {
    script(async |world| {
        let job = || (hourly().attempts(3), Duration::ZERO);
        world
            .start(0, 1, job(), || Err("no mount".to_owned()))
            .await;
        world.start(1, 0, job(), || Ok(())).await;
        until(70 * MINUTE).await;
        assert_eq!(
            world
                .runs()
                .iter()
                .map(|run| run.replica)
                .collect::<Vec<_>>(),
            [0, 1]
        );
    });
}

#[test]
fn max_hold_lets_later_runs_start_when_a_run_blocks_its_thread() {
    run(0, async || {
        let (world, schedule) = (World::new(), || Schedule::every(10 * MINUTE));
        let blocked = world.join(0, schedule(), MINUTE).await;
        until(10 * MINUTE + 10 * SECOND).await;
        blocked.process.block(HOUR);
        world.join(1, schedule(), SECOND).await;
        // The job's lock expires at minute 21, so later runs can start. The blocked process still
        // holds the per-run lock for the run at minute 10.
        assert_eq!(world.dues_at(45).await, [10, 20, 30, 40]);
        assert_eq!(
            world.history().await[..2],
            [(10, Interrupted), (10, Skipped)]
        );
    });
}

#[test]
fn a_run_that_blocks_every_replica_is_not_retried_forever() {
    let blocks = || {
        crate::sim::here().block(40 * MINUTE);
        Ok(())
    };
    run(0, async || {
        let world = World::new();
        for name in 0..2 {
            world
                .start(
                    name,
                    0,
                    (Schedule::every(10 * MINUTE), Duration::ZERO),
                    blocks,
                )
                .await;
        }
        let dues = world.dues_at(100).await;
        assert!(
            dues.iter().filter(|due| **due == 10).count() <= 2 && dues.last() > Some(&10),
            "{dues:?}"
        );
    });
}
