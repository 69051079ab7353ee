//! Tests what happens when a job is removed by calling `remove_job` with its key.

use super::traps::{hourly, script};
use super::*;

impl World {
    async fn remove_job(&self) -> bool {
        let remove_job = async |locks: LockManager| locks.remove_job("job").await;
        self.operate(remove_job).await.unwrap()
    }

    async fn is_known(&self) -> bool {
        let status = self.operate(async |locks| locks.job_status("job").await);
        status.await.unwrap().is_some()
    }
}

#[test]
fn a_removed_job_does_not_catch_up_when_it_is_added_again() {
    script(async |world| {
        world.run_once().await;
        until(150 * MINUTE).await;
        assert!(world.remove_job().await);
        assert!(!world.is_known().await && !world.remove_job().await);

        until(270 * MINUTE).await;
        world.join(1, hourly(), SECOND).await;
        sleep(MINUTE).await;
        assert_eq!(world.status().await.problem, None);
        assert_eq!(world.dues_at(305).await, [60, 300]);
        assert_eq!(world.history().await, [(60, Succeeded), (300, Succeeded)]);
    });
}

#[test]
fn removing_a_failing_job_clears_its_failed_status() {
    script(async |world| {
        let fail = || Err("no paper".to_owned());
        let failing = world.start(0, 0, (hourly(), SECOND), fail).await;
        until(70 * MINUTE).await;
        failing.shut_down(MINUTE).await;
        assert!(world.remove_job().await);

        world.join(1, hourly(), SECOND).await;
        sleep(MINUTE).await;
        assert_eq!(world.status().await.problem, None);
    });
}

#[test]
fn removing_a_job_discards_its_interrupted_run() {
    script(async |world| {
        let replica = world.join(0, hourly(), 10 * MINUTE).await;
        until(61 * MINUTE).await;
        replica.process.crash();
        until(70 * MINUTE).await;
        assert!(world.remove_job().await);

        world.join(1, hourly(), SECOND).await;
        assert_eq!(world.dues_at(125).await, [60, 120]);
    });
}

#[test]
#[ignore = "needs much CPU time"]
fn live_replicas_restore_a_removed_job_without_repeating_runs() {
    // Remove the job before, during and after its first run.
    for (minute, replicas) in [(30, 1), (62, 1), (62, 3), (70, 3)] {
        script(async |world| {
            for name in 0..replicas {
                world.join(name, hourly(), 5 * MINUTE).await;
            }
            until(minute * MINUTE).await;
            assert!(world.remove_job().await);

            until(80 * MINUTE).await;
            assert_eq!(world.status().await.problem, None);
            assert_eq!(world.dues_at(130).await, [60, 120]);
            assert_eq!(world.history().await, [(60, Succeeded), (120, Succeeded)]);
        });
    }
}

#[test]
fn a_removed_job_stays_paused_whether_or_not_a_replica_is_up() {
    for is_restarted in [false, true] {
        script(async |world| {
            let replica = world.join(0, hourly(), SECOND).await;
            until(70 * MINUTE).await;
            world.pause(None).await;
            if is_restarted {
                replica.shut_down(MINUTE).await;
            }

            assert!(world.remove_job().await);
            if is_restarted {
                world.join(1, hourly(), SECOND).await;
            }

            assert_eq!(world.dues_at(185).await, [60]);
            assert!(world.status().await.pause.is_some());
        });
    }
}
