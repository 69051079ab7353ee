//! Tests the retries of a failed run, when the run changes hands or the job is deployed again.

use super::traps::{hourly, script};
use super::*;
use crate::JobProblem;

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
        let due = UNIX_EPOCH + BEGINNING + HOUR;
        let redo = async move |locks: LockManager| locks.trigger_job_for("job", due).await;
        world.operate(redo).await.unwrap();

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
