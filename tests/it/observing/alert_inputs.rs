//! Checks the assumptions that two alerts make about the metrics: the alert for long waits, and the
//! alert for unscheduled jobs.

use std::time::{Duration, SystemTime};

use distlock::test_util::follow_tokio_clock;
use distlock::{LockError, LockManager, Schedule, scheduled};
use metrics::Label;
use metrics_util::debugging::{DebugValue, DebuggingRecorder};
use rstest::rstest;
use tokio::time::{sleep, timeout};

const MINUTE: Duration = Duration::from_secs(60);

/// Returns the labels and the value of each series of a metric. Reading the values resets them.
fn take_series(recorder: &DebuggingRecorder, name: &str) -> Vec<(Vec<Label>, DebugValue)> {
    let all = recorder.snapshotter().snapshot().into_vec().into_iter();
    all.filter(|(key, ..)| key.key().name() == name)
        .map(|(key, _, _, value)| (key.key().labels().cloned().collect(), value))
        .collect()
}

#[scheduled(key = "report", cron = "0 2 * * *", tz = zone)]
async fn report(zone: &str) -> Result<(), LockError> {
    Ok(())
}

#[rstest]
#[case::misspelled(&["Europe/Berlim"], 1.0)]
#[case::correct(&["Europe/Berlin"], 0.0)]
#[case::corrected(&["Europe/Berlim", "Europe/Berlin"], 0.0)]
#[tokio::test(start_paused = true)]
async fn a_gauge_shows_whether_a_job_is_unscheduled(#[case] zones: &[&str], #[case] value: f64) {
    follow_tokio_clock(SystemTime::now());
    let recorder = DebuggingRecorder::new();
    let _local = metrics::set_default_local_recorder(&recorder);
    let locks = LockManager::in_memory();

    for &zone in zones {
        let is_running = timeout(MINUTE, locks.scope(report(zone))).await.is_err();
        assert_eq!(is_running, zone == "Europe/Berlin");
    }

    let labels = vec![Label::new("key", "report")];
    assert_eq!(
        take_series(&recorder, "distlock_job_unscheduled"),
        [(labels, DebugValue::Gauge(value.into()))]
    );
}

#[tokio::test(start_paused = true)]
async fn standby_instances_of_jobs_and_leaders_do_not_trigger_the_long_wait_alert() {
    follow_tokio_clock(SystemTime::now());
    let recorder = DebuggingRecorder::new();
    let _local = metrics::set_default_local_recorder(&recorder);
    let locks = LockManager::in_memory();

    let slow_work = |_| async {
        sleep(MINUTE / 2).await;
        Ok::<_, LockError>(())
    };
    for _ in 0..3 {
        let each_minute = Schedule::every(MINUTE);
        tokio::spawn(locks.lock("job").schedule(each_minute, slow_work));
        tokio::spawn(locks.lock("leader").lead(|_| std::future::pending::<()>()));
    }

    // Wait for an ordinary lock. This is the only wait that should count toward the long-wait
    // alert.
    let _held = locks.lock("k").acquire().await.unwrap();
    locks.lock("k").wait(MINUTE).acquire().await.unwrap_err();
    sleep(10 * MINUTE).await;

    let mut long_waits = Vec::new();
    for (labels, value) in take_series(&recorder, "distlock_wait_seconds") {
        let DebugValue::Histogram(waits) = value else {
            panic!("{value:?}");
        };
        let has_result = |result: &&'static str| labels.contains(&Label::new("result", *result));
        let result = ["acquired", "busy", "cancelled"]
            .into_iter()
            .find(has_result);
        let long = waits.iter().filter(|wait| wait.into_inner() > 2.5);
        long_waits.extend(long.filter_map(|_| result));
    }
    assert_eq!(long_waits, ["busy"]);
}
