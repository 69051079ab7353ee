//! Tests that a job's status reports what has run, and stays correct across schedule changes and
//! long gaps between runs.

use super::traps::{hourly, script};
use super::*;
use crate::JobProblem::{self, Overdue};

impl World {
    /// Runs the hourly job until minute 70.
    pub(super) async fn run_once(&self) {
        let old = self.join(0, hourly(), SECOND).await;
        until(70 * MINUTE).await;
        old.shut_down(MINUTE).await;
    }

    /// Triggers the job from a process whose clock is `ahead` seconds fast.
    async fn trigger_by_clock(&self, ahead: i64) {
        let Replica { process, locks } = self.process(8, ahead).await;
        let trigger = process.spawn(async move { locks.trigger_job("job").await.map(drop) });
        trigger.await.unwrap().unwrap();
    }

    /// Asserts which problem the job reports at each of the given minutes.
    async fn assert_problems(&self, expected: &[(u32, Option<JobProblem>)]) {
        for &(minute, problem) in expected {
            until(minute * MINUTE).await;
            assert_eq!(self.status().await.problem, problem, "at minute {minute}");
        }
    }
}

#[test]
fn a_missed_run_is_caught_up_even_if_a_replica_briefly_used_a_different_schedule() {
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
        for (minute, is_overdue) in [(124, false), (126, true)] {
            until(minute * MINUTE).await;
            assert_eq!(world.status().await.is_overdue, is_overdue);
        }
    });
}

#[cfg(feature = "cron")]
#[test]
fn a_monthly_job_without_a_replica_is_overdue_within_minutes() {
    script(async |world| {
        let monthly = Schedule::cron("0 2 1 * *", "UTC").unwrap();
        let replica = world.join(0, monthly, SECOND).await;
        sleep(MINUTE).await;
        replica.shut_down(MINUTE).await;

        let problems = [
            (124, None),
            (126, Some(Overdue)),
            (28 * 24 * 60, Some(Overdue)),
        ];
        world.assert_problems(&problems).await;
    });
}

#[cfg(feature = "cron")]
#[test]
fn a_monthly_job_is_overdue_after_a_crash_despite_a_recent_trigger() {
    script(async |world| {
        let monthly = Schedule::cron("0 2 1 * *", "UTC").unwrap();
        let replica = world.join(0, monthly, 10 * MINUTE).await;
        until(115 * MINUTE).await;
        world.trigger().await.unwrap();
        world.assert_problems(&[(124, None), (127, None)]).await;
        replica.process.crash();

        let problems = [(131, Some(Overdue)), (28 * 24 * 60, Some(Overdue))];
        world.assert_problems(&problems).await;
        assert_eq!(
            world.history().await,
            [(115, Succeeded), (120, Interrupted)]
        );
    });
}

#[test]
fn a_job_is_overdue_if_its_replica_shuts_down_during_a_manual_run_and_misses_the_next_run() {
    script(async |world| {
        let replica = world.join(0, hourly(), 10 * MINUTE).await;
        until(55 * MINUTE).await;
        world.trigger().await.unwrap();
        replica.shut_down(HOUR).await;

        world
            .assert_problems(&[(69, None), (71, Some(Overdue))])
            .await;
    });
}

#[test]
fn a_job_is_overdue_if_a_manual_run_delays_a_scheduled_run_past_its_start_deadline() {
    script(async |world| {
        world
            .join(0, hourly().start_within(MINUTE), 10 * MINUTE)
            .await;
        until(55 * MINUTE).await;
        world.trigger().await.unwrap();

        world
            .assert_problems(&[(66, Some(Overdue)), (131, None)])
            .await;
    });
}

#[test]
fn a_job_is_overdue_after_a_scheduled_run_crashes_even_if_an_older_run_was_just_repeated() {
    script(async |world| {
        let replica = world.join(0, hourly(), 10 * MINUTE).await;
        until(115 * MINUTE).await;
        let due = UNIX_EPOCH + BEGINNING + HOUR;
        let redo = async move |locks: LockManager| locks.trigger_job_for("job", due).await;
        world.operate(redo).await.unwrap();
        until(127 * MINUTE).await;
        replica.process.crash();

        world.assert_problems(&[(131, Some(Overdue))]).await;
    });
}

#[test]
fn a_job_is_overdue_if_the_run_that_follows_a_late_run_crashes() {
    script(async |world| {
        world.run_once().await;
        until(175 * MINUTE).await;
        let replica = world.join(1, hourly(), 10 * MINUTE).await;
        until(187 * MINUTE).await;
        replica.process.crash();

        world.assert_problems(&[(191, Some(Overdue))]).await;
    });
}

#[test]
fn a_job_is_overdue_after_a_crash_even_if_it_was_triggered_from_a_host_with_a_fast_clock() {
    script(async |world| {
        let replica = world.join(0, hourly(), 5 * MINUTE).await;
        until(HOUR.saturating_sub(20 * SECOND)).await;
        world.trigger_by_clock(40).await;
        until(67 * MINUTE).await;
        replica.process.crash();

        world.assert_problems(&[(71, Some(Overdue))]).await;
    });
}

#[test]
fn triggering_a_job_from_a_host_with_a_slow_clock_does_not_make_it_overdue() {
    script(async |world| {
        world.join(0, hourly(), SECOND).await;
        until(HOUR + 10 * SECOND).await;
        world.trigger_by_clock(-20).await;

        world.assert_problems(&[(61, None), (110, None)]).await;
        assert_eq!(world.history().await, [(60, Succeeded), (59, Succeeded)]);
    });
}

#[test]
fn a_retry_becomes_overdue_if_no_replica_is_up() {
    script(async |world| {
        let job = (Schedule::every(PERIOD).attempts(3), SECOND);
        let replica = world.start(0, 0, job, || Err("no paper".to_owned())).await;
        until(PERIOD + 3 * SECOND).await;
        replica.process.crash();

        let problems = [(24 * 60 + 5, None), (24 * 60 + 6, Some(Overdue))];
        world.assert_problems(&problems).await;
    });
}

#[test]
fn a_long_backoff_is_not_reported_as_a_problem() {
    script(async |world| {
        let job = (Schedule::every(PERIOD).attempts(10), SECOND);
        world.start(0, 0, job, || Err("no paper".to_owned())).await;

        // The nine delays between the ten attempts add up to 85 minutes. The last delay accounts
        // for half of that time.
        let calm: Vec<_> = (0..85).map(|minute| (24 * 60 + minute, None)).collect();
        world.assert_problems(&calm).await;
        world
            .assert_problems(&[(26 * 60, Some(JobProblem::Failed))])
            .await;
    });
}

#[test]
fn a_job_in_a_crash_loop_is_reported_as_overdue() {
    script(async |world| {
        until(PERIOD.saturating_sub(MINUTE)).await;
        for crashes in 0..7 {
            let replica = world.join(crashes, Schedule::every(PERIOD), HOUR).await;
            sleep(2 * MINUTE).await;

            let status = world.status().await;
            assert!(status.running.is_some(), "{status:?}");
            assert_eq!(status.problem, (crashes >= 5).then_some(Overdue));
            replica.process.crash();
        }

        world.join(7, Schedule::every(PERIOD), SECOND).await;
        world.assert_problems(&[(25 * 60, None)]).await;
    });
}

#[test]
#[ignore = "needs much CPU time"]
fn a_run_waiting_for_another_caller_to_release_the_lock_is_not_reported_as_a_problem() {
    script(async |world| {
        let replica = world.join(0, hourly(), SECOND).await;
        until(59 * MINUTE).await;

        let judge = async {
            world.assert_problems(&[(80, None)]).await;
            replica.process.crash();
            world.assert_problems(&[(82, Some(Overdue))]).await;
        };
        tokio::join!(world.hold_lock(30 * MINUTE), judge);
    });
}

#[test]
fn changing_the_schedule_does_not_clear_a_failure() {
    script(async |world| {
        let fail = || Err("no paper".to_owned());
        let failing = world.start(0, 0, (hourly(), SECOND), fail).await;
        until(70 * MINUTE).await;
        failing.shut_down(MINUTE).await;
        world.join(1, Schedule::every(3 * HOUR), SECOND).await;

        let problems = [(175, Some(JobProblem::Failed)), (185, None)];
        world.assert_problems(&problems).await;
    });
}

#[test]
fn a_job_is_overdue_after_resuming_only_if_it_missed_a_run_while_it_was_not_paused() {
    for (pauses, is_overdue) in [
        (&[(185, 186)][..], true),
        (&[(121, 122), (130, 131)], true),
        (&[(121, 186)], true),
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
fn rolling_back_a_schedule_change_does_not_hide_an_outage() {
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
fn a_missed_run_is_caught_up_after_switching_to_an_equivalent_schedule() {
    script(async |world| {
        world.run_once().await;
        until(125 * MINUTE).await;
        world
            .join(1, Schedule::cron("@hourly", "UTC").unwrap(), SECOND)
            .await;
        assert_eq!(world.dues_at(130).await, [60, 120]);
    });
}

/// Only one of the two cron expressions has a seconds field.
#[cfg(feature = "cron")]
#[test]
fn overlapping_cron_schedules_do_not_run_a_job_twice() {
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
fn returning_to_an_earlier_schedule_does_not_catch_up_its_missed_runs() {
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
fn a_run_missed_before_a_schedule_change_is_recorded_as_skipped() {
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
fn status_reports_a_hanging_run() {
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
fn the_history_contains_the_last_twenty_runs() {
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
fn consecutive_missed_runs_share_one_history_entry() {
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
fn the_status_does_not_expire_if_runs_are_over_a_year_apart() {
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
