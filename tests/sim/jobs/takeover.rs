//! Tests that an interrupted run is either repeated before a later run starts, or reported as
//! skipped. A run is *stale* once the next run is due.

use super::traps::{hourly, script};
use super::*;

impl World {
    /// Starts a replica whose runs never finish. The job has no `max_hold`.
    pub(super) async fn start_hanging(&self, name: usize, schedule: Schedule) -> Replica {
        let replica = self.process(name, 0).await;
        let runs = self.runs.clone();
        let work = move |run| {
            let steps = take_steps(runs.clone(), run, name, Duration::ZERO);
            async {
                steps.await;
                std::future::pending::<Result<(), String>>().await
            }
        };
        let job = replica.locks.lock("job").schedule(schedule, work);
        replica.process.spawn(async { job.await.unwrap() });
        replica
    }

    /// Makes the run at minute 60 hang on one replica. Starts a healthy replica one minute before
    /// `minute`, and then waits until `minute`.
    async fn hang_until(&self, schedule: Schedule, minute: u32) -> Replica {
        let hanging = self.start_hanging(0, schedule.clone()).await;
        until((minute - 1) * MINUTE).await;
        self.join(1, schedule, SECOND).await;
        until(minute * MINUTE).await;
        hanging
    }

    pub(super) async fn revoke(&self, key: String) {
        let holders = self.operate(async |locks| locks.revoke(key).await).await;
        assert_eq!(holders.unwrap().len(), 1);
    }
}

/// Returns the key of the per-run lock for the run at minute 60. A run holds this lock in addition
/// to the job's lock.
fn outer_key() -> String {
    format!("job@{}", (BEGINNING + HOUR).as_secs())
}

#[test]
fn a_crashed_run_is_taken_over_even_after_its_period_has_passed() {
    script(async |world| {
        let first = world.join(0, Schedule::every(MINUTE), 200 * SECOND).await;
        until(70 * SECOND).await;
        world.join(1, Schedule::every(MINUTE), SECOND).await;
        until(200 * SECOND).await;
        first.process.crash();
        until(250 * SECOND).await;
        assert_eq!(world.dues_at(4).await, [1, 1, 3, 4]);
    });
}

#[test]
fn a_crashed_run_is_retried_even_if_its_replica_restarts_quickly() {
    for survivors in [0, 2] {
        script(async |world| {
            let schedule = || Schedule::every(10 * SECOND);
            let first = world.join(0, schedule(), 5 * SECOND).await;
            until(11 * SECOND).await;
            for name in 1..=survivors {
                world.join(name, schedule(), SECOND).await;
            }
            first.process.crash();
            sleep(12 * SECOND).await;
            world.join(0, schedule(), SECOND).await;
            until(55 * SECOND).await;
            let dues: Vec<_> = world.runs().iter().map(|run| run.due.as_secs()).collect();
            assert_eq!(dues, [10, 10, 40, 50]);
        });
    }
}

#[test]
fn an_interrupted_run_is_retried_before_later_runs_start() {
    script(async |world| {
        let slow = world.join(0, Schedule::every(MINUTE), 5 * MINUTE).await;
        until(190 * SECOND).await;
        world.join(1, Schedule::every(MINUTE), SECOND).await;
        until(200 * SECOND).await;
        slow.shut_down(SECOND).await;
        until(250 * SECOND).await;
        assert_eq!(world.dues_at(4).await, [1, 1, 3, 4]);
    });
}

#[test]
#[ignore = "needs much CPU time"]
fn a_retry_that_is_too_late_is_recorded_as_skipped() {
    for (schedule, crash, is_repeated) in [
        (hourly().start_within(10 * MINUTE), 65, true),
        (hourly().start_within(10 * MINUTE), 75, false),
        (hourly(), 145, true),
        (hourly(), 155, false),
        (hourly().start_within(2 * HOUR), 155, true),
    ] {
        script(async |world| {
            let hanging = world.hang_until(schedule.clone(), crash).await;
            hanging.process.crash();
            sleep(2 * MINUTE).await;
            let second = if is_repeated { Succeeded } else { Skipped };
            assert_eq!(
                world.history().await[..2],
                [(60, Interrupted), (60, second)]
            );
            assert_eq!(world.dues_at(0).await.starts_with(&[60, 60]), is_repeated);
        });
    }
}

#[test]
fn a_run_whose_lock_is_revoked_is_not_retried_if_the_next_run_is_already_due() {
    for key in ["job".to_owned(), outer_key()] {
        script(async |world| {
            world.hang_until(hourly(), 125).await;
            world.revoke(key.clone()).await;
            assert_eq!(world.dues_at(127).await, [60, 120]);
            assert_eq!(
                world.history().await[..2],
                [(60, Interrupted), (60, Skipped)]
            );
        });
    }
}

#[test]
#[ignore = "needs much CPU time"]
fn a_blocked_run_whose_lock_is_revoked_is_not_retried_if_the_next_run_is_already_due() {
    script(async |world| {
        let hanging = world.hang_until(hourly(), 125).await;
        hanging.process.block(PERIOD);
        world.revoke("job".to_owned()).await;
        assert_eq!(world.dues_at(128).await, [60, 120]);
        // The blocked run still holds its per-run lock. Kill its process to free that lock.
        hanging.process.crash();
        assert_eq!(world.dues_at(185).await, [60, 120, 180]);
    });
}

#[test]
#[ignore = "needs much CPU time"]
fn a_run_whose_lock_is_revoked_is_not_retried_after_a_restart_if_the_next_run_is_due() {
    script(async |world| {
        let hanging = world.start_hanging(0, hourly()).await;
        until(125 * MINUTE).await;
        hanging.process.block(PERIOD);
        world.revoke("job".to_owned()).await;
        hanging.process.crash();
        world.join(0, hourly(), SECOND).await;
        assert_eq!(world.dues_at(128).await, [60, 120]);
    });
}

#[test]
fn a_retry_after_a_schedule_change_does_not_start_an_extra_run() {
    script(async |world| {
        let old = world.start_hanging(0, hourly()).await;
        until(100 * MINUTE).await;
        old.shut_down(SECOND).await;
        for name in 1..3 {
            world.join(name, Schedule::every(45 * MINUTE), SECOND).await;
            sleep(MINUTE).await;
        }
        assert_eq!(world.dues_at(140).await, [60, 60, 135]);
    });
}

#[test]
fn a_run_whose_lock_is_revoked_is_retried_if_the_next_run_is_not_due_yet() {
    script(async |world| {
        world.hang_until(hourly(), 62).await;
        world.revoke("job".to_owned()).await;
        assert_eq!(world.dues_at(63).await, [60, 60]);
    });
}

#[test]
fn a_run_whose_only_replica_crashed_is_shown_as_interrupted() {
    script(async |world| {
        let hanging = world.start_hanging(0, hourly()).await;
        until(61 * MINUTE).await;
        hanging.process.crash();
        sleep(MINUTE).await;
        assert_eq!(world.status().await.running, None);
        assert_eq!(world.history().await, [(60, Interrupted)]);
    });
}

/// `revoke` ignores a failure to record the revocation in the job's state.
#[test]
fn a_run_whose_revocation_was_not_recorded_is_not_retried_if_the_next_run_is_due() {
    run(0, async || {
        let world = World::new();
        world.hang_until(hourly(), 125).await;

        let revoke = async |locks: LockManager| locks.revoke_holders("job".to_owned(), None).await;
        world.operate(revoke).await.unwrap();
        assert_eq!(world.dues_at(127).await, [60, 120]);
    });
}
