//! The status tells what has run, and survives other schedules and long periods.

use super::traps::{hourly, script};
use super::*;

impl World {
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
            assert_eq!(world.status().await.is_overdue, is_overdue);
        }
    });
}

#[test]
fn a_pause_excuses_only_its_own_due_times() {
    for (pauses, is_overdue) in [
        (&[(185, 186)][..], true),
        (&[(110, 186)], false),
        (&[(110, 181), (185, 186)], false),
    ] {
        script(async |world| {
            world.run_once().await;
            for (begin, end) in pauses {
                until(*begin * MINUTE).await;
                world.pause(None).await;
                until(*end * MINUTE).await;
                world.resume().await;
            }
            assert_eq!(world.status().await.is_overdue, is_overdue, "{pauses:?}");
        });
    }
}

#[test]
fn a_schedule_that_was_rolled_back_hides_no_outage() {
    script(async |world| {
        world.run_once().await;
        for (name, schedule) in [(1, Schedule::every(24 * HOUR)), (2, hourly())] {
            let replica = world.join(name, schedule, SECOND).await;
            sleep(MINUTE).await;
            replica.shut_down(MINUTE).await;
        }
        until(185 * MINUTE).await;
        assert!(world.status().await.is_overdue);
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

#[cfg(feature = "cron")]
#[test]
fn schedules_with_and_without_seconds_share_a_due_time() {
    script(async |world| {
        until(SECOND).await;
        for (name, expression) in [(0, "* * * * *"), (1, "*/20 * * * * *")] {
            let schedule = Schedule::cron(expression, "UTC").unwrap();
            world.join(name, schedule, SECOND).await;
        }
        until(150 * SECOND).await;

        let dues: Vec<_> = world.runs().iter().map(|run| run.due.as_secs()).collect();
        assert_eq!(dues, [20, 40, 60, 80, 100, 120, 140]);

        let status = world.status().await;
        assert_eq!(status.schedule, "*/20 * * * * * in UTC");
        assert_eq!(status.next_due.map(since_beginning), Some(160 * SECOND));
        assert_eq!(status.problem, None);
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
fn a_due_time_that_was_missed_before_a_new_schedule_is_reported() {
    script(async |world| {
        world.run_once().await;
        until(125 * MINUTE).await;
        world.join(1, Schedule::every(3 * HOUR), SECOND).await;
        until(185 * MINUTE).await;
        let expected = [(60, Succeeded), (120, Skipped), (180, Succeeded)];
        assert_eq!(world.history().await, expected);
    });
}

#[test]
fn a_hanging_run_is_seen() {
    script(async |world| {
        world.start_hanging(0, hourly()).await;
        for (minute, is_hanging) in [(119, false), (121, true)] {
            until(minute * MINUTE).await;
            let status = world.status().await;
            assert_eq!([status.is_hanging, status.is_overdue], [is_hanging; 2]);
            let run = status.running.unwrap();
            assert_eq!(run.owner.unwrap(), "web-0");
            assert!(run.duration.unwrap().abs_diff((minute - 60) * MINUTE) < SECOND);
        }
    });
}

#[test]
fn the_history_has_the_last_twenty_runs() {
    script(async |world| {
        world.join(3, Schedule::every(MINUTE), 2 * SECOND).await;
        until(25 * MINUTE + 30 * SECOND).await;
        let expected: Vec<_> = (6..=25).map(|minute| (minute, Succeeded)).collect();
        assert_eq!(world.history().await, expected);
        let last = world.status().await.history.remove(0);
        assert_eq!(last.owner.unwrap(), "web-3");
        assert_eq!(since_beginning(last.start.unwrap()).as_secs(), 25 * 60);
        assert!(last.duration.unwrap().abs_diff(2 * SECOND) < SECOND / 10);
    });
}

#[test]
fn missed_due_times_share_an_entry() {
    script(async |world| {
        world.run_once().await;
        until(310 * MINUTE).await;
        world.join(1, hourly(), SECOND).await;
        sleep(MINUTE).await;
        let expected = [(60, Succeeded), (240, Skipped), (300, Succeeded)];
        assert_eq!(world.history().await, expected);
        assert_eq!(world.status().await.history[1].count, 3);
    });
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
        assert!(world.runs().is_empty() && world.status().await.next_due.is_some());
    });
}
