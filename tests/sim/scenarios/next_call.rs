//! Tests that a process's next call isn't refused because of a call that has ended, however it ended.

use futures_util::FutureExt;
use tokio::time::{sleep, timeout};

use super::slow_store::with_slow_store;
use super::*;

/// Tries once to run a function under the lock `k`.
async fn try_lock(locks: &LockManager) -> Result<(), LockError> {
    locks.lock("k").run(work(ms(0))).await
}

#[test]
fn a_dropped_guard_does_not_refuse_the_next_call() {
    with_slow_store(async |locks, _| {
        for _ in 0..10 {
            drop(locks.lock("k").acquire().await.unwrap());
            drop(locks.lock("k").permits(1).acquire().await.unwrap());
            drop(locks.lock_all(["j", "k"]).acquire().await.unwrap());
        }
    });
}

#[test]
fn a_call_that_is_dropped_at_any_time_does_not_refuse_the_next_call() {
    with_slow_store(async |locks, _| {
        for time in (0..40).step_by(5) {
            drop(timeout(ms(time), locks.lock("k").run(work(ms(10)))).await);
            try_lock(&locks).await.unwrap();
        }
    });
}

#[test]
fn a_call_that_panics_or_loses_its_lock_does_not_refuse_the_next_call() {
    with_slow_store(async |locks, _| {
        let panics = async { std::panic::resume_unwind(Box::new(())) };
        let call = locks.lock("k").run::<(), LockError, _>(panics);
        let call = std::panic::AssertUnwindSafe(call);
        call.catch_unwind().await.unwrap_err();
        try_lock(&locks).await.unwrap();

        loss(locks.lock("k").max_hold(ms(1_000)).run(hang())).await;
        try_lock(&locks).await.unwrap();
    });
}

#[test]
fn a_failed_release_does_not_refuse_the_next_call() {
    with_slow_store(async |locks, store| {
        store.lose_next("release");
        try_lock(&locks).await.unwrap();
        try_lock(&locks).await.unwrap();
    });
}

/// The mark is written, or the result is saved, before the release even begins.
#[cfg(feature = "idempotent")]
#[test]
fn a_dropped_call_with_a_mark_or_a_nested_result_does_not_refuse_the_next_call() {
    with_slow_store(async |locks, _| {
        for time in (0..80).step_by(5) {
            let saving = |key: &str| locks.lock(key).idempotent(ms(60_000)).name("work");
            let (marked, nested) = (format!("marked:{time}"), format!("nested:{time}"));

            let call = saving(&marked).at_most_once().run(work(ms(10)));
            drop(timeout(ms(time), Box::pin(call)).await);
            drop(locks.lock(&marked).acquire().await.unwrap());

            let call = Box::pin(saving(&nested).run(work(ms(10))));
            drop(timeout(ms(time), locks.lock(&nested).run(call)).await);
            drop(locks.lock(&nested).acquire().await.unwrap());
        }
    });
}

#[test]
fn a_call_does_not_wait_for_a_release_that_min_hold_postpones() {
    scenario(async |locks, _| {
        let guard = locks.lock("k").min_hold(ms(500)).acquire().await.unwrap();
        drop(guard);

        assert!(try_lock(&locks).await.unwrap_err().is_busy());
        assert_eq!(age(), ms(0));
    });
}

#[test]
fn a_call_waits_only_briefly_for_a_release_that_keeps_failing() {
    with_slow_store(async |locks, store| {
        store.lose_all(|method, _| method == "release");
        drop(locks.lock("k").acquire().await.unwrap());

        assert!(try_lock(&locks).await.unwrap_err().is_busy());
        assert!(age() < ms(4_100), "{:?}", age());
    });
}

#[test]
fn paused_calls_are_not_rejected_as_overloaded() {
    with_slow_store(async |locks, _| {
        let call = |key: usize| locks.lock(key.to_string()).run(work(ms(0)));
        let mut calls = Box::pin(futures_util::future::join_all((0..25).map(call)));
        assert!(calls.as_mut().now_or_never().is_none());

        sleep(ms(7_000)).await;
        for outcome in calls.await {
            outcome.unwrap();
        }
    });
}

/// Leaves `call` unpolled after each number of polls, and checks that a local waiter still acquires
/// the lock. The call's function must not have to wait.
#[cfg(feature = "idempotent")]
fn a_waiter_passes_after_any_poll(call: &impl AsyncFn(&LockManager)) {
    for polls in 1..8 {
        with_slow_store(async |locks, _| {
            let mut paused = Box::pin(call(&locks));
            for _ in 0..polls {
                if paused.as_mut().now_or_never().is_some() {
                    return;
                }
                sleep(ms(50)).await;
            }

            let waiter = locks.lock("k").wait(ms(120_000)).acquire().await;
            assert!(waiter.is_ok(), "after {polls} polls: {waiter:?}");
        });
    }
}

#[cfg(feature = "idempotent")]
#[test]
fn a_call_that_is_paused_while_it_writes_its_mark_lets_its_lock_expire() {
    a_waiter_passes_after_any_poll(&async |locks: &LockManager| {
        let request = locks.lock("k").wait(ms(1_000)).idempotent(ms(60_000));
        let fails = async { Err::<(), _>(LockError::NotInstalled) };
        let outcome = request.name("work").at_most_once().run(fails).await;
        assert!(outcome.is_err());
    });
}

#[cfg(feature = "idempotent")]
#[test]
fn a_paused_suspension_does_not_block_local_waiters() {
    scenario(async |locks, store| {
        let guard = locks.lock("k").wait(ms(1_000)).acquire().await.unwrap();
        store.delay(ms(10));
        let mut suspending = Box::pin(guard.suspend(ms(5_000)));
        assert!(suspending.as_mut().now_or_never().is_none());

        drop(locks.lock("k").wait(ms(60_000)).acquire().await.unwrap());
    });
}
