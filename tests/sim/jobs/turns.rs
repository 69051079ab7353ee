//! Tests the order of triggered and scheduled runs. Also tests triggers that *redo* a past run,
//! which means running the job again with that run's scheduled time.

use super::traps::{hourly, script};
use super::*;

impl World {
    async fn redo(&self, due: Duration) -> Result<JobRunStatus, LockError> {
        let due = UNIX_EPOCH + BEGINNING + due;
        let redo = async move |locks: LockManager| locks.trigger_job_for("job", due).await;
        self.operate(redo).await.map(|run| run.status().clone())
    }

    /// Holds the job's lock for `time`, in another process.
    pub(super) async fn hold_lock(&self, time: Duration) {
        let hold = async move |locks: LockManager| {
            let _guard = locks.lock("job").acquire().await.unwrap();
            sleep(time).await;
        };
        self.operate(hold).await;
    }
}

#[test]
#[ignore = "needs much CPU time"]
fn triggers_do_not_starve_scheduled_runs() {
    for replicas in [1, 3] {
        script(async |world| {
            for name in 0..replicas {
                world.join(name, Schedule::every(MINUTE), 22 * SECOND).await;
            }
            sleep(SECOND).await;
            while age() < 7 * MINUTE {
                world.trigger().await.unwrap();
                sleep(3 * SECOND).await;
            }
            let runs = world.runs();
            let due_times = runs.iter().filter(|run| !run.is_triggered);
            let minutes: Vec<_> = due_times
                .map(|run| run.due.as_secs() / 60)
                .take(6)
                .collect();
            assert_eq!(minutes, [1, 2, 3, 4, 5, 6]);
            assert!(
                runs.len() > 12 && runs.is_sorted_by_key(|run| run.due),
                "{runs:?}"
            );
        });
    }
}

#[test]
#[ignore = "needs much CPU time"]
fn a_trigger_runs_after_a_scheduled_run_that_was_already_waiting() {
    for replicas in [1, 3] {
        script(async |world| {
            for name in 0..replicas {
                world
                    .join(name, Schedule::every(5 * MINUTE), 7 * MINUTE)
                    .await;
            }
            until(11 * MINUTE).await;
            world.trigger().await.unwrap();
            assert_eq!(world.dues_at(20).await, [5, 10, 11]);
        });
    }
}

#[test]
#[ignore = "needs much CPU time"]
fn a_trigger_queues_behind_a_scheduled_run_that_is_waiting_for_the_lock() {
    script(async |world| {
        world.join(0, hourly(), SECOND).await;
        until(59 * MINUTE).await;
        let trigger = async {
            until(61 * MINUTE).await;
            world.trigger_and_wait().await.unwrap()
        };
        let ((), run) = tokio::join!(world.hold_lock(10 * MINUTE), trigger);
        assert_eq!(run.outcome, Succeeded);
        assert_eq!(world.dues_at(75).await, [60, 61]);
    });
}

#[test]
#[ignore = "needs much CPU time"]
fn a_past_run_can_be_triggered_again_several_times_with_its_original_scheduled_time() {
    script(async |world| {
        world.join(0, hourly(), 5 * MINUTE).await;
        until(190 * MINUTE).await;
        assert_eq!(world.redo(HOUR).await.unwrap().outcome, JobOutcome::Running);
        assert_eq!(world.redo(HOUR).await.unwrap().outcome, JobOutcome::Queued);
        // A trigger for any other scheduled time is rejected. If it were accepted, it would be
        // merged with the queued run, which processes a different period.
        assert!(world.redo(2 * HOUR).await.unwrap_err().is_busy());
        assert!(world.trigger().await.unwrap_err().is_busy());
        for wrong in [HOUR + SECOND, 4 * HOUR] {
            let error = world.redo(wrong).await.unwrap_err();
            assert!(matches!(error, LockError::InvalidOption { .. }), "{error}");
        }
        assert_eq!(world.dues_at(210).await, [60, 120, 180, 60, 60]);
        assert!(
            world.runs()[3..]
                .iter()
                .all(|run| run.due == HOUR && run.is_triggered)
        );
        assert_eq!(world.status().await.problem, None);
    });
}

#[test]
#[ignore = "needs much CPU time"]
fn a_rerun_of_a_past_run_keeps_its_scheduled_time_when_retried_after_a_crash() {
    script(async |world| {
        let hanging = world.start_hanging(0, Schedule::every(PERIOD)).await;
        until(3 * HOUR).await;
        world.redo(Duration::ZERO).await.unwrap();
        hanging.process.crash();
        world.join(1, Schedule::every(PERIOD), SECOND).await;
        assert_eq!(world.dues_at(185).await, [0, 0]);
    });
}

#[test]
#[ignore = "needs much CPU time"]
fn a_rerun_clears_the_failed_status_only_if_it_repeats_the_most_recent_failed_run() {
    script(async |world| {
        let fail = || Err("no paper".to_owned());
        let failing = world.start(0, 0, (hourly(), SECOND), fail).await;
        until(130 * MINUTE).await;
        failing.shut_down(MINUTE).await;
        world.join(1, hourly(), SECOND).await;
        for (due, has_problem) in [(HOUR, true), (2 * HOUR, false)] {
            world.redo(due).await.unwrap();
            sleep(MINUTE).await;
            assert_eq!(world.status().await.problem.is_some(), has_problem);
        }
    });
}
