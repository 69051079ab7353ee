//! Tests what happens when a call's write to replace a tombstone is delayed until after the call
//! has finished.
//!
//! An at-most-once call records its attempt by writing an in-progress marker (a *mark*) to the
//! store. When the marker is cleared, a *tombstone* replaces it, so that a delayed write can't
//! recreate the marker.

use tokio::time::{sleep, timeout};

use super::slow_store::{SlowStore, with_slow_store};
use super::*;
use crate::store::{CLEARED_MARK, Lock};

const MARK_KEY: &str = "k%distlock.mark";
const KEEP_RESULT: Duration = ms(20_000);

async fn pay(
    locks: &LockManager,
    body: impl Future<Output = Result<(), LockError>>,
) -> Result<(), LockError> {
    let request = locks
        .lock("k")
        .retry(3)
        .idempotent(KEEP_RESULT)
        .name("work");
    request.at_most_once().run(body).await
}

/// Starts a call, drops it after 100 ms, and then waits until the call's delayed write has reached
/// the store.
async fn cancel_before_the_function(locks: &LockManager) {
    let call = pay(locks, async { panic!("the function has started") });
    timeout(ms(100), call).await.unwrap_err();
    sleep(ms(1_000)).await;
}

async fn leave_tombstone(locks: &LockManager, store: &SlowStore) {
    store.delay_writes(&[ms(500)]);
    cancel_before_the_function(locks).await;
    assert_eq!(mark(locks).await.as_deref(), Some(CLEARED_MARK));
}

async fn mark(locks: &LockManager) -> Option<String> {
    let lock = Lock::new(MARK_KEY, "", ms(0));
    locks.store().result(lock).await.unwrap()
}

#[test]
fn repeated_cancellations_do_not_leave_the_key_in_doubt() {
    with_slow_store(async |locks, store| {
        leave_tombstone(&locks, &store).await;

        // Each call writes its at-most-once marker twice. The first write fails because it finds a
        // tombstone. The second write, which would replace the tombstone, is delayed.
        for _ in 0..3 {
            store.delay_writes(&[ms(0), ms(500)]);
            cancel_before_the_function(&locks).await;
        }

        pay(&locks, work(ms(0))).await.unwrap();
    });
}

/// The write that would replace the tombstone times out, so the call retries it and succeeds. The
/// original write arrives only after the call has finished.
#[test]
fn a_late_write_does_not_recreate_the_at_most_once_marker_of_a_finished_call() {
    with_slow_store(async |locks, store| {
        leave_tombstone(&locks, &store).await;

        store.delay_writes(&[ms(0), ms(10_000)]);
        pay(&locks, work(ms(0))).await.unwrap();

        sleep(KEEP_RESULT + ms(1_000)).await;
        pay(&locks, work(ms(0))).await.unwrap();
    });
}

#[test]
fn a_cancelled_call_does_not_clear_another_calls_at_most_once_marker() {
    with_slow_store(async |locks, store| {
        leave_tombstone(&locks, &store).await;

        let running = r#"{"mark":1,"token":"other","ttl":60000,"keep":90000,"state":"running"}"#;
        let start_another_attempt = async {
            sleep(ms(50)).await;
            let lock = Lock::new(MARK_KEY, "other", ms(1_000));
            let store = locks.store();
            let swap = store.replace_result(lock, Some(CLEARED_MARK), running, ms(90_000));
            swap.await.unwrap();
        };
        store.delay_writes(&[ms(0), ms(500)]);
        tokio::join!(cancel_before_the_function(&locks), start_another_attempt);

        assert_eq!(mark(&locks).await.as_deref(), Some(running));
    });
}

#[test]
fn a_tombstone_costs_the_next_call_one_extra_request() {
    with_slow_store(async |locks, store| {
        leave_tombstone(&locks, &store).await;
        store.take_requests();

        pay(&locks, work(ms(0))).await.unwrap();

        let requests = store.take_requests();
        let writes = requests.iter().filter(|it| it.0 == "replace_result");
        assert_eq!(writes.count(), 3, "two swaps and one deletion");
        assert_eq!(mark(&locks).await, None);
    });
}
