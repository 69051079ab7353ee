//! Tests the retries of a failed run, when the run changes hands or the job is deployed again.

use super::traps::{hourly, script};
use super::*;
use crate::JobProblem;
use crate::store::StoreError;

impl World {
    /// Starts a replica whose runs fail after five seconds.
    async fn join_failing(&self, name: usize, schedule: Schedule) -> Replica {
        let fail = || Err("no database".to_owned());
        self.start(name, 0, (schedule, 5 * SECOND), fail).await
    }

    /// Makes the run at minute 60 fail on a replica that can't reach the store for `cut`. A second
    /// replica takes over, and succeeds after `time`.
    async fn fail_and_take_over(&self, schedule: Schedule, cut: Duration, time: Duration) {
        let first = self.join_failing(0, schedule.clone()).await;
        until(HOUR + 4 * SECOND).await;
        self.server.isolate(&first.process, cut);
        self.join(1, schedule, time).await;
    }

    async fn redo_due_time(&self, due: Duration) {
        let due = UNIX_EPOCH + BEGINNING + due;
        let redo = async move |locks: LockManager| locks.trigger_job_for("job", due).await;
        self.operate(redo).await.unwrap();
    }

    /// Returns the attempt and the replica of each scheduled run so far.
    fn attempts(&self) -> Vec<(u32, usize)> {
        let scheduled = self.runs().into_iter().filter(|run| !run.is_triggered);
        scheduled.map(|run| (run.attempt, run.replica)).collect()
    }
}

#[test]
fn a_replica_does_not_retry_a_run_that_has_succeeded_elsewhere() {
    for cut in [33 * SECOND, 50 * MINUTE] {
        script(async |world| {
            world
                .fail_and_take_over(hourly().attempts(3), cut, SECOND)
                .await;
            until(119 * MINUTE).await;
            assert_eq!(world.attempts(), [(1, 0), (1, 1)]);
            assert_eq!(world.status().await.problem, None);
        });
    }
}

#[test]
fn a_late_failure_only_corrects_its_own_entry_in_the_history() {
    // The first replica is back either after or during the second one's run.
    for time in [SECOND, MINUTE] {
        script(async |world| {
            world.fail_and_take_over(hourly(), 29 * SECOND, time).await;
            until(HOUR + 50 * SECOND).await;
            assert_eq!(world.status().await.running.is_some(), time == MINUTE);

            until(65 * MINUTE).await;
            let status = world.status().await;
            assert_eq!((status.problem, status.last_error), (None, None));
            assert_eq!(world.history().await, [(60, Failed), (60, Succeeded)]);
        });
    }
}

#[test]
fn a_successful_redo_replaces_the_remaining_attempts() {
    script(async |world| {
        let first = world.join_failing(0, hourly().attempts(6)).await;
        until(63 * MINUTE + 10 * SECOND).await;
        first.shut_down(SECOND).await;
        assert_eq!(world.attempts().len(), 5);

        world.join(1, hourly().attempts(6), SECOND).await;
        world.redo_due_time(HOUR).await;

        until(119 * MINUTE).await;
        assert_eq!(world.attempts().len(), 5);
        assert_eq!(world.status().await.problem, None);
    });
}

#[test]
fn a_restart_does_not_repeat_the_earlier_delays() {
    script(async |world| {
        let first = world.join_failing(0, hourly().attempts(6)).await;
        until(65 * MINUTE).await;
        first.shut_down(SECOND).await;
        world.join(1, hourly().attempts(6), SECOND).await;

        until(119 * MINUTE).await;
        let runs = world.runs();
        let delay = runs[5].start.saturating_sub(runs[4].last_step);
        assert!((150..=160).contains(&delay.as_secs()), "{delay:?}");
    });
}

#[test]
fn a_failure_whose_schedule_is_replaced_is_reported() {
    script(async |world| {
        let first = world.join_failing(0, hourly().attempts(3)).await;
        until(HOUR + 8 * SECOND).await;
        first.shut_down(SECOND).await;
        world
            .join(1, Schedule::every(4 * HOUR).attempts(3), SECOND)
            .await;

        until(66 * MINUTE).await;
        assert_eq!(world.status().await.problem, Some(JobProblem::Failed));

        until(241 * MINUTE).await;
        let history = [(60, Failed), (60, Skipped), (240, Succeeded)];
        assert_eq!(world.history().await, history);
    });
}

#[test]
fn a_canary_with_another_schedule_does_not_make_a_pending_retry_a_failure() {
    script(async |world| {
        world.join_failing(0, hourly().attempts(10)).await;
        until(HOUR + 8 * SECOND).await;
        world.join(1, Schedule::every(4 * HOUR), SECOND).await;

        while world.attempts().len() < 10 {
            assert_eq!(world.status().await.problem, None);
            sleep(4 * SECOND).await;
        }
    });
}

#[test]
fn a_failure_is_final_if_a_deployment_removes_its_remaining_attempts() {
    script(async |world| {
        let first = world.join_failing(0, hourly().attempts(3)).await;
        until(HOUR + 8 * SECOND).await;
        first.shut_down(SECOND).await;
        world.join(1, hourly(), SECOND).await;

        until(61 * MINUTE).await;
        assert_eq!(world.status().await.problem, Some(JobProblem::Failed));
    });
}

#[test]
fn a_replica_with_a_slow_clock_does_not_turn_a_failure_into_skips() {
    script(async |world| {
        let job = || (Schedule::every(MINUTE), 5 * SECOND);
        until(5 * MINUTE + 10 * SECOND).await;
        world.join_failing(0, job().0).await;
        until(7 * MINUTE + 10 * SECOND).await;
        world.start(1, -90, job(), || Ok(())).await;

        until(11 * MINUTE + 45 * SECOND).await;
        let failures: Vec<_> = (6..=11).map(|minute| (minute, Failed)).collect();
        assert_eq!(world.history().await, failures);
    });
}

#[test]
fn a_redo_prevents_a_retry_even_after_a_whole_history_of_later_runs() {
    script(async |world| {
        let schedule = Schedule::every(PERIOD).attempts(9);
        let fails_at_first = || {
            let is_mended = age() > PERIOD + 23 * MINUTE;
            is_mended.then_some(()).ok_or("no database".to_owned())
        };
        until(PERIOD.saturating_sub(MINUTE)).await;
        world.start(0, 0, (schedule, SECOND), fails_at_first).await;

        until(PERIOD + 24 * MINUTE).await;
        world.redo_due_time(PERIOD).await;
        for _ in 0..20 {
            sleep(10 * SECOND).await;
            world.trigger().await.unwrap();
        }

        until(PERIOD + 2 * HOUR).await;
        assert_eq!(world.attempts().len(), 8);
    });
}

#[test]
fn a_redo_covers_a_due_time_that_its_replica_has_not_reached() {
    script(async |world| {
        until(5 * MINUTE).await;
        world.start(0, -30, (hourly(), SECOND), || Ok(())).await;
        until(HOUR + 5 * SECOND).await;
        world.redo_due_time(HOUR).await;

        until(110 * MINUTE).await;
        assert_eq!(world.status().await.problem, None);
    });
}

#[test]
fn a_failure_that_is_older_than_the_history_is_not_added_to_it() {
    script(async |world| {
        let first = world.join_failing(0, Schedule::every(MINUTE)).await;
        until(MINUTE + 4 * SECOND).await;
        world.server.isolate(&first.process, 10 * SECOND);
        world.join(1, Schedule::every(MINUTE), SECOND).await;
        until(MINUTE + 7 * SECOND).await;
        first.process.freeze(25 * MINUTE);

        until(26 * MINUTE + 50 * SECOND).await;
        assert!(!world.history().await.contains(&(1, Failed)));
    });
}

#[test]
#[ignore = "needs much CPU time"]
fn an_outcome_that_cannot_be_saved_does_not_block_later_runs() {
    script(async |world| {
        let first = world.join_failing(0, hourly()).await;
        until(HOUR + 4 * SECOND).await;
        world.server.isolate(&first.process, 33 * SECOND);
        *world.server.save_error.lock().unwrap() = Some(StoreError::unanswered("slow"));
        let second = world.join(1, hourly(), 5 * MINUTE).await;
        until(62 * MINUTE).await;
        second.process.crash();

        assert_eq!(world.dues_at(130).await, [60, 60, 120]);
    });
}

#[test]
fn a_failure_is_recorded_after_an_outage_that_outlasts_the_request() {
    script(async |world| {
        let replica = world.join_failing(0, hourly()).await;
        until(HOUR + 4 * SECOND).await;
        world.server.isolate(&replica.process, 35 * SECOND);

        until(62 * MINUTE).await;
        assert_eq!(world.status().await.problem, Some(JobProblem::Failed));
    });
}

#[test]
fn a_skipped_retry_is_recorded_once_and_apart_from_later_skips() {
    script(async |world| {
        world.join_failing(0, hourly().attempts(3)).await;
        until(HOUR + 2 * SECOND).await;
        world.pause(Some(90 * MINUTE)).await;

        until(180 * MINUTE + 8 * SECOND).await;
        let history = [(60, Failed), (60, Skipped), (120, Skipped), (180, Failed)];
        assert_eq!(world.history().await, history);
    });
}
