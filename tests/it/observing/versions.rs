//! Tests a build that uses both versions of the `metrics` crate, with a recorder for each.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use distlock::test_util::{TestStore, follow_tokio_clock};
use distlock::{LockError, LockManager, Schedule, distributed_lock, once};
use futures_util::FutureExt;
use tokio::time::sleep;

const DASHBOARD: &str = include_str!("../../../docs/observability/grafana/distlock.json");
const ALERTS: &str = include_str!("../../../docs/observability/prometheus/alerts.yml");

const MINUTE: Duration = Duration::from_secs(60);

/// Everything that a recorder knows about one series. The fields are strings, because the two
/// versions of the `metrics` crate use different types.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Series {
    name: String,
    labels: Vec<(String, String)>,
    unit: Option<&'static str>,
    description: Option<String>,
    value: String,
}

/// Returns the series that a `DebuggingRecorder` has recorded. This is a macro so that it works
/// with both versions of the crate.
macro_rules! series_of {
    ($recorder:expr) => {{
        let snapshot = $recorder.snapshotter().snapshot().into_vec().into_iter();
        BTreeSet::from_iter(snapshot.map(|(key, unit, description, value)| {
            let labels = key.key().labels();
            let labels = labels.map(|label| (label.key().to_owned(), label.value().to_owned()));
            Series {
                name: key.key().name().to_owned(),
                labels: labels.collect(),
                unit: unit.map(|unit| unit.as_str()),
                description: description.map(|text| text.to_string()),
                value: format!("{value:?}"),
            }
        }))
    }};
}

#[distributed_lock(key = "single")]
async fn called_once() -> Result<(), LockError> {
    Ok(())
}

#[distributed_lock(key = "nan", wait = "1m", idempotent = "1h")]
async fn unsavable() -> Result<f64, LockError> {
    tokio::task::yield_now().await;
    Ok(f64::NAN)
}

#[once(key = "order", on_drop = cancel, idempotent = "24h")]
async fn endless_payment() -> Result<(), LockError> {
    std::future::pending().await
}

/// Makes distlock record every metric at least once.
async fn cause_each_metric() {
    follow_tokio_clock(SystemTime::now());
    let store = TestStore::new();
    let locks = LockManager::builder().store(store.clone()).build().await;
    let locks = locks.unwrap();

    // A second call finds this lock busy. The lock is then renewed, and finally lost.
    let guard = locks.lock("lost").acquire().await.unwrap();
    locks
        .lock("lost")
        .wait(Duration::ZERO)
        .acquire()
        .await
        .unwrap_err();
    sleep(MINUTE).await;
    store.lose("lost");
    sleep(MINUTE).await;
    drop(guard);
    sleep(MINUTE).await;

    // A release fails, and the watchdog retries it.
    let guard = locks.lock("reclaimed").acquire().await.unwrap();
    store.fail(1);
    guard.release().await.unwrap_err();
    sleep(MINUTE).await;

    locks.scope(called_once()).await.unwrap();
    assert!(locks.scope(unsavable()).now_or_never().is_none());
    locks.scope(unsavable()).await.unwrap();
    let payment = tokio::time::timeout(MINUTE, locks.scope(endless_payment()));
    payment.await.unwrap_err();

    let work = |_| async { Ok::<_, LockError>(()) };
    tokio::spawn(locks.lock("job").schedule(Schedule::every(MINUTE), work));
    sleep(2 * MINUTE).await;
}

/// Records every metric, and returns the series seen by the `metrics` 0.24 recorder and by the 0.25
/// recorder.
async fn record() -> [BTreeSet<Series>; 2] {
    let old = metrics_util::debugging::DebuggingRecorder::new();
    let new = metrics_util_0_21::debugging::DebuggingRecorder::new();
    let _old = metrics::set_default_local_recorder(&old);
    let _new = metrics_0_25::set_default_local_recorder(&new);

    cause_each_metric().await;
    [series_of!(old), series_of!(new)]
}

/// Returns the names of the metrics that a file queries.
fn queried_by(file: &str) -> BTreeSet<&str> {
    let words = file.split(|letter: char| !letter.is_ascii_lowercase() && letter != '_');
    let names = words.filter(|word| word.starts_with("distlock_"));
    names.map(|name| name.trim_end_matches("_bucket")).collect()
}

#[tokio::test(start_paused = true)]
async fn both_metrics_versions_record_every_series_that_the_dashboard_and_alerts_use() {
    let [old, new] = record().await;

    assert_eq!(old, new);
    for name in &queried_by(DASHBOARD) | &queried_by(ALERTS) {
        let series = new.iter().find(|series| series.name == name);
        let is_described = series.is_some_and(|series| series.description.is_some());
        assert!(is_described, "{name}: {series:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_is_counted_once_with_either_version_of_the_metrics_crate() {
    for all in record().await {
        let is_of_call = |series: &&Series| series.labels[0].1.ends_with("::called_once");
        let values = all.iter().filter(is_of_call);
        let values: Vec<_> = values.map(|it| (&*it.name, &*it.value)).collect();

        assert_eq!(
            values,
            [
                ("distlock_acquires_total", "Counter(1)"),
                ("distlock_held", "Gauge(0.0)"),
                ("distlock_held_seconds", "Histogram([0.0])"),
                ("distlock_wait_seconds", "Histogram([0.0])"),
            ]
        );
    }
}
