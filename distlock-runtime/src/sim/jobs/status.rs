//! The status survives other schedules, crashes and long periods.

use super::traps::{hourly, script};
use super::*;
use crate::JobStatus;

impl World {
    async fn status(&self) -> Option<JobStatus> {
        let link = Link {
            server: self.server.clone(),
            lost: 0.0,
            late: 0.0,
            flaw: None,
            batches: None,
        };
        let read = async {
            LockManager::builder()
                .store(link)
                .build_lazy()
                .unwrap()
                .job_status("job")
                .await
        };
        let process = Process::new(9, 0.0);
        set_clock(&process, 0);
        process.spawn(read).await.unwrap().unwrap()
    }

    /// Runs the hourly job until minute 70.
    async fn run_once(&self) {
        let old = self.join(0, hourly(), SECOND).await;
        until(70 * MINUTE).await;
        old.shut_down(MINUTE).await;
    }
}

#[test]
fn a_canary_costs_no_missed_run() {
    script(async |world| {
        world.run_once().await;
        let canary = world.join(1, Schedule::every(7 * HOUR), SECOND).await;
        sleep(MINUTE).await;
        canary.shut_down(MINUTE).await;
        until(125 * MINUTE).await;
        world.join(2, hourly(), SECOND).await;
        assert_eq!(world.dues_at(130).await, [60, 120]);
    });
}

#[test]
fn a_job_without_a_replica_becomes_overdue() {
    script(async |world| {
        world.run_once().await;
        for (minute, is_overdue) in [(175, false), (185, true)] {
            until(minute * MINUTE).await;
            assert_eq!(world.status().await.unwrap().is_overdue, is_overdue);
        }
    });
}

#[cfg(feature = "cron")]
#[test]
fn a_new_spelling_costs_no_missed_run() {
    script(async |world| {
        world.run_once().await;
        until(125 * MINUTE).await;
        world
            .join(1, Schedule::cron("@hourly", "UTC").unwrap(), SECOND)
            .await;
        assert_eq!(world.dues_at(130).await, [60, 120]);
    });
}

#[test]
fn a_schedule_that_was_replaced_comes_back_as_a_new_one() {
    script(async |world| {
        world.run_once().await;
        let new = world.join(1, Schedule::every(3 * HOUR), SECOND).await;
        until(245 * MINUTE).await;
        new.shut_down(MINUTE).await;
        world.join(2, hourly(), SECOND).await;
        assert_eq!(world.dues_at(305).await, [60, 180, 300]);
    });
}

#[test]
fn a_crash_at_any_step_of_a_run_keeps_the_status() {
    let is_complete = |steps| {
        run(0, async || {
            let world = World::new();
            let replica = world.join(0, Schedule::every(MINUTE), Duration::ZERO).await;
            until(119 * SECOND).await;
            replica.process.crash_after(steps);
            until(170 * SECOND).await;
            let last_due = world.status().await.and_then(|status| status.last_due);
            assert!(
                last_due.is_some(),
                "a crash after {steps} steps has erased the status"
            );
            let copy = crate::store::Lock::new("job@copy", "", SECOND);
            let copy = world
                .server
                .step(|store| super::super::link::now(crate::store::Store::result(store, copy)));
            last_due == Some(UNIX_EPOCH + BEGINNING + 2 * MINUTE) && copy.unwrap().is_none()
        })
    };
    let steps = (0..2_000).position(is_complete).expect("the run ends");
    assert!(steps > 10, "{steps}");
}

#[cfg(feature = "cron")]
#[test]
fn the_status_outlasts_a_period_of_over_a_year() {
    run(0, async || {
        let world = World::new();
        let replica = world
            .join(0, Schedule::cron("0 0 29 2 *", "UTC").unwrap(), SECOND)
            .await;
        for _ in 0..40 {
            sleep(5 * MINUTE).await;
            replica.process.freeze(10 * PERIOD);
            sleep(10 * PERIOD).await;
        }
        assert!(world.runs().is_empty() && world.status().await.is_some());
    });
}
