//! Tests that scheduled runs happen in order, and that correcting a clock doesn't stop a job from
//! running.

use super::traps::script;
use super::*;

fn each_minute() -> (Schedule, Duration) {
    (Schedule::every(MINUTE), SECOND)
}

/// The second replica's clock is several minutes behind. By that clock, runs become due that are
/// older than the job's first run.
#[test]
fn a_replica_with_a_slow_clock_does_not_start_runs_from_the_past() {
    script(async |world| {
        until(10 * MINUTE + 30 * SECOND).await;
        world.start(0, 0, each_minute(), || Ok(())).await;
        until(11 * MINUTE + 10 * SECOND).await;
        world.start(1, -270, each_minute(), || Ok(())).await;
        until(17 * MINUTE + 10 * SECOND).await;
        assert_eq!(world.dues_at(17).await, [11, 12, 13, 14, 15, 16, 17]);
    });
}

#[test]
fn a_job_keeps_running_after_its_clock_is_set_back() {
    for (ahead, corrected, expected) in [(8 * 3_600, 1, &[2, 3][..]), (30 * 60, 110, &[31, 3])] {
        script(async |world| {
            until(10 * SECOND).await;
            let replica = world.start(0, ahead, each_minute(), || Ok(())).await;
            sleep(corrected * SECOND).await;
            set_clock(&replica.process, 0);
            until(190 * SECOND).await;
            let mut dues = world.dues_at(3).await;
            // Check only the expected runs. There may be others, because the replica doesn't notice
            // the clock change until it wakes up for its next run.
            dues.retain(|due| expected.contains(due));
            assert_eq!(dues, expected);
        });
    }
}

#[test]
fn a_job_skips_one_run_after_restarting_if_its_last_run_has_a_future_timestamp() {
    script(async |world| {
        let ahead = world.start(0, 30 * 60, each_minute(), || Ok(())).await;
        until(150 * SECOND).await;
        ahead.shut_down(MINUTE).await;
        world.start(1, 0, each_minute(), || Ok(())).await;
        until(310 * SECOND).await;
        assert_eq!(world.dues_at(5).await, [31, 32, 4, 5]);
    });
}

#[test]
fn a_job_restarts_without_delay_if_its_last_run_has_a_timestamp_far_in_the_future() {
    script(async |world| {
        let ahead = world.start(0, 8 * 3_600, each_minute(), || Ok(())).await;
        until(90 * SECOND).await;
        ahead.shut_down(MINUTE).await;
        world.start(1, 0, each_minute(), || Ok(())).await;
        until(130 * SECOND).await;
        assert_eq!(world.dues_at(2).await, [481, 2]);
    });
}

#[test]
fn runs_stay_in_order_when_a_clock_is_almost_an_hour_behind() {
    script(async |world| {
        until(10 * SECOND).await;
        world.start(0, 59 * 60, each_minute(), || Ok(())).await;
        until(70 * SECOND).await;
        world.start(1, 30, each_minute(), || Ok(())).await;
        until(130 * SECOND).await;
        assert_eq!(world.dues_at(2).await, [60, 61]);
    });
}

/// A run's outcome has to be kept in case a clock is set back. Once the run has dropped out of the
/// job's history, only its saved outcome prevents it from being repeated.
#[test]
fn a_runs_outcome_is_kept_for_three_periods_plus_one_hour() {
    run(0, async || {
        let world = World::new();
        let replica = world.join(0, Schedule::every(5 * MINUTE), SECOND).await;
        until(6 * MINUTE).await;
        replica.shut_down(SECOND).await;

        until(79 * MINUTE).await;
        let key = format!("job@{}", (BEGINNING + 5 * MINUTE).as_secs());
        let status = world.operate(async |locks| locks.status(key).await).await;
        assert!(status.unwrap().result.is_some());
    });
}

#[test]
fn a_run_in_the_history_is_not_repeated_after_its_outcome_is_lost() {
    script(async |world| {
        world.start(0, 0, each_minute(), || Ok(())).await;
        until(70 * SECOND).await;
        let key = format!("job@{}", (BEGINNING + MINUTE).as_secs());
        let delete = async move |locks| older::delete_record(&locks, &key).await;
        assert!(world.operate(delete).await);

        // This replica's clock is 20 s behind. By that clock, the run that has just finished is
        // about to become due.
        world.start(1, -20, each_minute(), || Ok(())).await;
        until(100 * SECOND).await;
        assert_eq!(world.dues_at(1).await, [1]);
    });
}
