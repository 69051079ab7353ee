//! Tests for event listeners, metrics, traces and logs.

#[cfg(feature = "metrics")]
mod alert_inputs;
#[cfg(feature = "metrics")]
pub(crate) mod broken;
#[cfg(feature = "traces")]
mod exported;
#[cfg(feature = "metrics")]
mod gauges;
#[cfg(feature = "loggers")]
pub(crate) mod hang_up;
mod logs;
#[cfg(feature = "loggers")]
pub(crate) mod service;
#[cfg(feature = "metrics")]
mod metered;
#[cfg(feature = "metrics")]
mod job_alerts;
#[cfg(feature = "metrics")]
mod job_model;
pub(crate) mod panics;
mod slow;
#[cfg(feature = "metrics")]
mod versions;

use std::sync::Mutex;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use distlock::__private::lock_token;
use distlock::{
    LockError, LockEvent, LockEventKind, LockManager, LostReason, Mode, distributed_lock,
};

use crate::calls::acquire_and_release;

const FOREVER: Duration = Duration::from_secs(600);

/// Returns an in-memory lock manager, and a channel that receives its listener's events.
async fn heard() -> (LockManager, Receiver<LockEvent>) {
    let (told, heard) = channel();
    let listener = move |event: &LockEvent| drop(told.send(event.clone()));
    (
        LockManager::builder()
            .url("memory://")
            .listener(listener)
            .build()
            .await
            .unwrap(),
        heard,
    )
}

/// Returns the next lock event, along with the name of its kind.
fn next(heard: &Receiver<LockEvent>) -> (String, LockEvent) {
    let event = heard.recv_timeout(Duration::from_secs(60)).unwrap();
    let name = format!("{:?}", event.kind);
    (
        name.split([' ', '{']).next().unwrap_or_default().to_owned(),
        event,
    )
}

fn names(heard: &Receiver<LockEvent>, count: usize) -> Vec<String> {
    (0..count).map(|_| next(heard).0).collect()
}

#[distributed_lock(key = "listened:<id>", mode = read)]
async fn listened(id: u32) -> Result<u32, LockError> {
    Ok(id)
}

#[tokio::test]
async fn a_listener_is_notified_when_a_lock_is_acquired_and_released() {
    let (locks, heard) = heard().await;
    locks.scope(listened(7)).await.unwrap();
    let (name, event) = next(&heard);
    assert_eq!(
        (name.as_str(), event.key.as_str(), event.attempt),
        ("Acquired", "listened:7", 1)
    );
    assert!(
        event.function.unwrap().ends_with("observing::listened"),
        "{event:?}"
    );
    assert_eq!(
        (event.mode, event.permits, event.missed),
        (Some(Mode::Read), None, 0)
    );
    assert_eq!(names(&heard, 1), ["Ended"]);
}

#[tokio::test]
async fn a_listener_is_notified_of_a_nested_call() {
    let (locks, heard) = heard().await;
    let inner = locks.lock("k").run(async { Ok::<_, LockError>(()) });
    locks.lock("k").run(Box::pin(inner)).await.unwrap();
    assert_eq!(names(&heard, 2), ["Acquired", "Nested"]);
}

#[tokio::test]
async fn a_listener_is_notified_of_each_refused_attempt_and_when_the_caller_gives_up() {
    let (locks, heard) = heard().await;
    let guard = locks.lock("k").permits(1).acquire().await.unwrap();
    assert!(
        locks
            .lock("k")
            .permits(1)
            .retry(1)
            .acquire()
            .await
            .unwrap_err()
            .is_busy()
    );
    assert_eq!(names(&heard, 3), ["Acquired", "Refused", "Refused"]);
    let (_, event) = next(&heard);
    assert_eq!(
        (event.permits, event.mode, event.attempt),
        (Some(1), None, 2)
    );
    match event.kind {
        LockEventKind::GaveUp { reason, error, .. } => {
            assert_eq!(reason, "busy");
            assert!(error.contains("gave up after 2 attempts"), "{error}");
        }
        other => panic!("{other:?}"),
    }
    drop(guard);
    let mut last = names(&heard, 2);
    last.sort();
    assert_eq!(
        last,
        ["Ended", "Reclaimed"],
        "what is dropped is freed by the watchdog"
    );
}

#[tokio::test]
#[ignore = "races a clock"]
async fn a_listener_is_notified_of_renewals_and_losses() {
    let (locks, heard) = heard().await;
    let guard = locks
        .lock("k")
        .ttl(crate::calls::SHORT_TTL)
        .acquire()
        .await
        .unwrap();
    assert_eq!(names(&heard, 2), ["Acquired", "Renewed"]);
    locks.shutdown(Duration::ZERO).await;
    let lost = std::iter::repeat_with(|| next(&heard).1.kind).find_map(|kind| match kind {
        LockEventKind::Lost { reason, .. } => Some(reason),
        _ => None,
    });
    assert_eq!(lost, Some(LostReason::Shutdown));
    drop(guard);
}

#[tokio::test]
async fn a_listener_is_notified_when_a_waiting_call_is_dropped() {
    let (locks, heard) = heard().await;
    let guard = locks.lock("k").acquire().await.unwrap();
    assert_eq!(names(&heard, 1), ["Acquired"]);
    let mut call = Box::pin(locks.lock("k").wait(FOREVER).acquire());
    assert!(futures_util::FutureExt::now_or_never(&mut call).is_none());
    // Let the call wait for this long before dropping it.
    let waits = Duration::from_millis(20);
    assert!(tokio::time::timeout(waits, call).await.is_err());
    let cancelled = std::iter::repeat_with(|| next(&heard).1.kind).find_map(|kind| match kind {
        LockEventKind::Cancelled { waited, .. } => Some(waited),
        _ => None,
    });
    assert!(cancelled.unwrap() >= waits, "{cancelled:?}");
    drop(guard);
}

/// A panic payload that causes another panic when it is dropped.
struct Worse;

impl Drop for Worse {
    fn drop(&mut self) {
        std::panic::panic_any(Bad);
    }
}

struct Bad;

impl Drop for Bad {
    fn drop(&mut self) {
        panic!("as it should");
    }
}

#[tokio::test]
async fn a_listener_keeps_receiving_events_even_if_dropping_its_panic_payload_panics() {
    let (told, heard) = channel();
    let listener = move |event: &LockEvent| {
        drop(told.send(event.clone()));
        std::panic::panic_any(Worse);
    };
    let locks = LockManager::builder()
        .url("memory://")
        .listener(listener)
        .build()
        .await
        .unwrap();
    for _ in 0..3 {
        acquire_and_release(locks.lock("k")).await;
        assert_eq!(names(&heard, 2), ["Acquired", "Ended"]);
    }
}

#[tokio::test]
async fn a_listener_is_told_how_many_events_it_has_missed() {
    let (told, heard) = channel();
    let (end, over) = channel::<()>();
    let (over, first) = (Mutex::new(over), Mutex::new(true));
    let listener = move |event: &LockEvent| {
        if std::mem::replace(&mut *first.lock().unwrap(), false) {
            let _ = over.lock().unwrap().recv();
        }
        drop(told.send(event.clone()));
    };
    let locks = LockManager::builder()
        .url("memory://")
        .listener(listener)
        .build()
        .await
        .unwrap();
    for _ in 0..5_000 {
        acquire_and_release(locks.lock("k")).await;
    }
    drop(end);
    let mut missed = 0;
    let begin = std::time::Instant::now();
    while missed <= 5_000 {
        assert!(
            begin.elapsed() < crate::fixture::LONG,
            "only {missed} events count as missed"
        );
        // The next event that is delivered reports how many were missed.
        acquire_and_release(locks.lock("k")).await;
        missed += heard.try_iter().map(|event| event.missed).sum::<u64>();
    }
}

/// When a multi-key call has to wait, it starts by acquiring its keys one at a time. Those
/// intermediate acquisitions aren't reported to the listener.
#[tokio::test]
async fn a_listener_is_not_notified_of_intermediate_acquisitions_by_a_multi_key_call() {
    let (locks, heard) = heard().await;
    let guard = locks
        .lock_all(["a", "b"])
        .fencing_token(true)
        .wait(FOREVER)
        .acquire()
        .await
        .unwrap();
    for (_, event) in [next(&heard), next(&heard)] {
        assert_eq!(event.token, lock_token(guard.lease()));
        assert!(
            matches!(event.kind, LockEventKind::Acquired { fencing_token, .. } if fencing_token == guard.lease().fencing_token())
        );
    }
}
