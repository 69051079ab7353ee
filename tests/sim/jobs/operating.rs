//! Tests how jobs respond when an operator triggers, pauses or resumes them.

use super::traps::{hourly, script};
use super::*;
use crate::TriggeredRun;

impl World {
    pub(super) async fn trigger(&self) -> Result<JobRunStatus, LockError> {
        let trigger = async |locks: LockManager| locks.trigger_job("job").await;
        let triggered: TriggeredRun = self.operate(trigger).await?;
        Ok(triggered.status().clone())
    }

    pub(super) async fn trigger_and_wait(&self) -> Result<JobRunStatus, LockError> {
        self.operate(async |locks| locks.trigger_job("job").await?.wait().await)
            .await
    }

    pub(super) async fn pause(&self, time: Option<Duration>) {
        let pause = async move |locks: LockManager| locks.pause_job("job", time).await;
        self.operate(pause).await.unwrap();
    }

    pub(super) async fn resume(&self) -> bool {
        let resume = async |locks: LockManager| locks.resume_job("job").await;
        self.operate(resume).await.unwrap()
    }

    /// Starts three replicas of the hourly job, and waits until minute 10.
    async fn three_replicas(&self, time: Duration) -> Vec<Replica> {
        let mut replicas = Vec::new();
        for name in 0..3 {
            replicas.push(self.join(name, hourly(), time).await);
        }
        until(10 * MINUTE).await;
        replicas
    }
}

#[test]
fn a_trigger_runs_once_and_does_not_shift_the_schedule() {
    script(async |world| {
        world.three_replicas(5 * SECOND).await;
        let run = world.trigger_and_wait().await.unwrap();
        assert!(run.is_triggered && run.outcome == Succeeded, "{run:?}");
        assert_eq!(world.dues_at(125).await, [10, 60, 120]);
        let triggered: Vec<_> = world.runs().iter().map(|run| run.is_triggered).collect();
        assert_eq!(triggered, [true, false, false]);
    });
}

#[test]
#[ignore = "needs much CPU time"]
fn triggers_wait_for_the_run_in_progress_and_share_one_run() {
    for replicas in [1, 3] {
        script(async |world| {
            for name in 0..replicas {
                world.join(name, hourly(), 10 * MINUTE).await;
            }
            until(61 * MINUTE).await;
            let (one, other) = tokio::join!(world.trigger(), world.trigger());
            assert_eq!(one.as_ref().unwrap().outcome, JobOutcome::Queued);
            assert_eq!(one.unwrap(), other.unwrap());
            assert_eq!(world.dues_at(100).await, [60, 61]);
            let runs = world.runs();
            assert!((runs[0].last_step..runs[0].last_step + SECOND).contains(&runs[1].start));
        });
    }
}

#[test]
#[ignore = "needs much CPU time"]
fn a_job_that_is_always_late_can_still_be_triggered() {
    script(async |world| {
        for name in 0..3 {
            world.join(name, Schedule::every(MINUTE), 90 * SECOND).await;
        }
        until(10 * MINUTE).await;
        assert_eq!(world.trigger_and_wait().await.unwrap().outcome, Succeeded);
        assert!(age() < 14 * MINUTE);
    });
}

#[test]
fn a_triggered_run_can_start_between_retries_and_is_not_retried() {
    script(async |world| {
        let job = (Schedule::every(PERIOD).attempts(12), Duration::ZERO);
        world.start(0, 0, job, || Err("no paper".to_owned())).await;
        until(PERIOD + 30 * MINUTE).await;
        let run = world.trigger_and_wait().await.unwrap();
        assert_eq!(
            (run.outcome, run.reason.unwrap()),
            (Failed, "no paper".to_owned())
        );
        until(PERIOD + 12 * HOUR).await;
        assert_eq!(world.runs().len(), 13);
    });
}

#[test]
fn triggering_a_job_with_no_live_replicas_fails_and_does_not_run_it_later() {
    script(async |world| {
        for replica in world.three_replicas(SECOND).await {
            replica.shut_down(MINUTE).await;
        }
        let refused = world.trigger().await;
        assert!(
            matches!(refused, Err(LockError::NoReplica { .. })),
            "{refused:?}"
        );
        world.join(0, hourly(), SECOND).await;
        assert_eq!(world.dues_at(65).await, [60]);
        assert_eq!(world.history().await, [(10, Skipped), (60, Succeeded)]);
    });
}

#[test]
fn a_trigger_queued_behind_a_hung_run_does_not_fire_hours_later() {
    script(async |world| {
        world.start_hanging(0, Schedule::every(PERIOD)).await;
        until(PERIOD + MINUTE).await;
        world.trigger().await.unwrap();
        world.pause(None).await;
        sleep(2 * HOUR).await;
        world.revoke("job".to_owned()).await;
        sleep(HOUR).await;
        assert_eq!(world.runs().len(), 1);
    });
}

#[test]
fn a_triggered_run_is_not_repeated_after_its_lock_is_revoked() {
    script(async |world| {
        world.three_replicas(10 * MINUTE).await;
        world.trigger().await.unwrap();
        world.revoke("job".to_owned()).await;
        assert_eq!(world.dues_at(50).await, [10]);
        assert_eq!(world.history().await, [(10, Interrupted), (10, Skipped)]);
    });
}

#[test]
fn a_successful_trigger_clears_the_last_error() {
    script(async |world| {
        let failing = world
            .start(0, 0, (hourly(), SECOND), || Err("no paper".to_owned()))
            .await;
        until(70 * MINUTE).await;
        failing.shut_down(MINUTE).await;
        world.join(1, hourly(), SECOND).await;
        assert!(world.status().await.last_error.is_some());
        world.trigger_and_wait().await.unwrap();
        let status = world.status().await;
        assert!(status.last_error.is_none() && status.last_success.is_some());
    });
}

#[test]
fn triggering_pausing_or_resuming_an_unknown_job_fails() {
    script(async |world| {
        let errors = world.operate(async |locks| {
            [
                locks.trigger_job("job").await.map(drop),
                locks.pause_job("job", None).await,
                locks.resume_job("job").await.map(drop),
            ]
        });
        for error in errors.await {
            assert!(
                matches!(error, Err(LockError::UnknownJob { .. })),
                "{error:?}"
            );
        }
        // The failed pause must not affect a job that is deployed later.
        world.join(0, hourly(), SECOND).await;
        assert_eq!(world.dues_at(65).await, [60]);
    });
}

#[test]
fn a_pause_lets_the_current_run_finish_and_survives_a_deployment() {
    script(async |world| {
        let replicas = world.three_replicas(5 * MINUTE).await;
        until(61 * MINUTE).await;
        world.pause(None).await;
        for (name, old) in replicas.iter().enumerate() {
            old.shut_down(HOUR).await;
            world.join(name, hourly(), SECOND).await;
        }
        until(250 * MINUTE).await;
        let status = world.status().await;
        assert!(status.pause.is_some() && !status.is_overdue, "{status:?}");
        assert_eq!(status.history[0].count, 3);
        world.trigger_and_wait().await.unwrap();
        assert!(world.resume().await && !world.resume().await);
        assert_eq!(world.dues_at(305).await, [60, 250, 300]);
        let expected = [
            (60, Succeeded),
            (240, Skipped),
            (250, Succeeded),
            (300, Succeeded),
        ];
        assert_eq!(world.history().await, expected);
    });
}

#[test]
fn resuming_from_a_host_with_a_fast_clock_takes_effect_immediately() {
    script(async |world| {
        world.join(0, Schedule::every(10 * SECOND), SECOND).await;
        until(5 * SECOND).await;
        world.pause(None).await;
        until(25 * SECOND).await;

        let Replica { process, locks } = world.process(8, 40).await;
        let resume = process.spawn(async move { locks.resume_job("job").await });
        assert!(resume.await.unwrap().unwrap());
        assert_eq!(world.status().await.pause, None);

        until(45 * SECOND).await;
        let dues: Vec<_> = world.runs().iter().map(|run| run.due.as_secs()).collect();
        assert_eq!(dues, [30, 40]);
    });
}

#[test]
fn a_timed_pause_expires_automatically() {
    script(async |world| {
        world.three_replicas(SECOND).await;
        world.pause(Some(2 * HOUR)).await;
        assert_eq!(world.dues_at(185).await, [180]);
        assert_eq!(world.status().await.pause, None);
    });
}

/// The missed runs are dropped, even though no replica was running during the pause to record them
/// as skipped.
#[test]
fn runs_missed_during_a_pause_are_not_caught_up() {
    script(async |world| {
        for replica in world.three_replicas(SECOND).await {
            replica.shut_down(MINUTE).await;
        }
        world.pause(None).await;
        until(250 * MINUTE).await;
        assert!(!world.status().await.is_overdue);
        world.resume().await;
        assert!(!world.status().await.is_overdue);
        world.join(0, hourly(), SECOND).await;
        assert_eq!(world.dues_at(305).await, [300]);
    });
}

#[test]
fn a_paused_job_does_not_repeat_a_revoked_run() {
    script(async |world| {
        world.start_hanging(0, hourly()).await;
        until(61 * MINUTE).await;
        world.pause(None).await;
        world.revoke("job".to_owned()).await;
        assert_eq!(world.dues_at(70).await, [60]);
        assert_eq!(world.history().await, [(60, Interrupted), (60, Skipped)]);
    });
}

#[test]
fn a_revoked_run_does_not_restart_after_a_short_pause() {
    script(async |world| {
        world.start_hanging(0, hourly()).await;
        until(61 * MINUTE).await;
        world.pause(None).await;
        world.revoke("job".to_owned()).await;
        world.resume().await;
        assert_eq!(world.dues_at(70).await, [60]);
    });
}

#[test]
#[ignore = "needs much CPU time"]
fn a_run_that_crashes_during_a_pause_is_not_retried() {
    script(async |world| {
        let schedule = || Schedule::every(10 * MINUTE);
        let hanging = world.start_hanging(0, schedule()).await;
        until(21 * MINUTE).await;
        world.join(1, schedule(), SECOND).await;
        until(31 * MINUTE).await;
        world.pause(Some(5 * MINUTE)).await;
        hanging.process.crash();
        assert_eq!(world.dues_at(45).await, [10, 40]);
    });
}

#[test]
fn pausing_a_job_prevents_the_retry_of_a_crashed_triggered_run() {
    script(async |world| {
        let hanging = world.start_hanging(0, hourly()).await;
        sleep(MINUTE).await;
        world.trigger().await.unwrap();
        hanging.process.crash();
        world.pause(None).await;
        world.join(1, hourly(), SECOND).await;
        assert_eq!(world.dues_at(10).await, [1]);
    });
}

#[test]
fn a_triggered_run_waits_while_another_caller_holds_the_jobs_lock() {
    script(async |world| {
        world.three_replicas(SECOND).await;
        let hold = world.operate(async |locks| {
            let work = async {
                sleep(3 * MINUTE).await;
                Ok::<_, LockError>(())
            };
            locks.lock("job").run(work).await
        });
        let trigger = async {
            sleep(SECOND).await;
            world.trigger_and_wait().await.unwrap()
        };
        let (_, run) = tokio::join!(hold, trigger);
        assert_eq!(run.outcome, Succeeded);
    });
}

#[test]
fn a_job_registers_again_after_the_store_has_lost_its_data() {
    script(async |world| {
        world.join(0, Schedule::every(PERIOD), SECOND).await;
        sleep(MINUTE).await;
        let flush = world.operate(async |locks| {
            for key in ["job@status", "job%distlock.job", "jobs%distlock.triggers"] {
                assert!(older::delete_record(&locks, key).await, "{key}");
            }
        });
        flush.await;
        // Wait for one poll interval, which is an hour in the simulation.
        sleep(HOUR).await;
        world.pause(None).await;
    });
}
