//! Tests that distlock logs a call that waits for a lock, or holds one, for a long time. Also tests
//! that the number of these log lines is bounded.

use std::time::{Duration, SystemTime};

use distlock::test_util::follow_tokio_clock;
use distlock::{LockError, LockManager, distributed_lock};
use futures_util::future::join_all;
use tokio::time::{sleep, timeout};
use tracing::Level;

use crate::events::{self, Fields};

const SECOND: Duration = Duration::from_secs(1);

#[distributed_lock(key = "slow:<name>", wait = "1h")]
async fn export(name: &str, time: Duration) -> Result<(), LockError> {
    sleep(time).await;
    Ok(())
}

fn start() -> LockManager {
    events::capture_logs();
    follow_tokio_clock(SystemTime::now());
    LockManager::in_memory()
}

/// Returns the info-level events for `key` that have the field named by `time`.
fn lines(key: &str, time: &str) -> Vec<Fields> {
    let told = events::events_for(key, "slow").into_iter();
    told.filter(|seen| seen.level == Level::INFO && seen.fields.contains_key(time))
        .map(|seen| seen.fields)
        .collect()
}

#[tokio::test(start_paused = true)]
async fn slow_holders_and_waiters_log_their_key_function_and_duration() {
    let locks = start();
    let times = (0..16).map(|call| {
        if call == 0 {
            25 * SECOND
        } else {
            Duration::ZERO
        }
    });
    locks
        .scope(join_all(times.map(|time| export("a", time))))
        .await;
    let (holds, waits) = (lines("slow:a", "held_for"), lines("slow:a", "waited"));
    assert_eq!(holds.len(), 2, "{holds:?}");
    assert_eq!(holds[1]["held_for"], "25s");
    assert_eq!(
        waits.iter().filter(|line| line["waited"] == "25s").count(),
        15
    );
    assert!(
        holds
            .iter()
            .chain(&waits)
            .all(|line| line["function"].ends_with("::export"))
    );
}

#[tokio::test(start_paused = true)]
async fn a_long_wait_is_logged_periodically_and_when_it_is_cancelled() {
    let locks = start();
    let other = LockManager::builder()
        .store(locks.store())
        .build()
        .await
        .unwrap();
    let _held = other.lock("slow:b").acquire().await.unwrap();
    let waited = timeout(90 * SECOND, locks.scope(export("b", SECOND))).await;
    assert!(waited.is_err());
    let texts: Vec<_> = lines("slow:b", "waited")
        .into_iter()
        .map(|line| line["message"].clone())
        .collect();
    let still = "call is still waiting for its lock";
    assert_eq!(
        texts,
        [still, still, "call waited a long time for its lock"]
    );
}

#[tokio::test(start_paused = true)]
async fn logging_of_slow_waiters_and_slow_holders_is_rate_limited() {
    let locks = start();
    let crowd = (0..2_000).map(|call| export("c", SECOND * 6 * u32::from(call == 0)));
    locks.scope(join_all(crowd)).await;
    assert_eq!(lines("slow:c", "waited").len(), 20);

    locks.scope(export("d", 3 * 86_400 * SECOND)).await.unwrap();
    assert_eq!(lines("slow:d", "held_for").len(), 7);
}

#[tokio::test(start_paused = true)]
async fn neither_a_quick_call_nor_a_long_running_leader_is_logged_as_slow() {
    let locks = start();
    locks.scope(export("e", 4 * SECOND)).await.unwrap();
    locks
        .lock("slow:e")
        .lead(|_| sleep(120 * SECOND))
        .await
        .unwrap();
    assert!(events::events_for("slow:e", "slow").is_empty());
}

#[tokio::test(start_paused = true)]
async fn waiting_to_become_leader_on_two_keys_is_not_logged_as_slow() {
    let locks = start();
    let campaign = || {
        locks
            .lock_all(["slow:f", "slow:g"])
            .lead(|_| sleep(120 * SECOND))
    };
    let (first, second) = tokio::join!(campaign(), campaign());
    assert_eq!((first.unwrap(), second.unwrap()), (Some(()), Some(())));
    assert!(events::events_for("slow:f", "slow").is_empty());
}
