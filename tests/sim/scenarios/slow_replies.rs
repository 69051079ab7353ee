//! Tests that a call with `wait` succeeds wherever a call without it does, however slow the replies.

use futures_util::future::join_all;
use tokio::time::sleep;

use super::slow_store::{SlowStore, with_slow_store};
use super::*;
use crate::Mode;

/// Runs `script` with each `wait`, and with replies that take up to almost the command timeout.
fn with_each_wait(script: impl AsyncFn(Duration, LockManager) + Copy) {
    for latency in [600, 2_500].map(ms) {
        for wait in [0, 1, 200, 1_000, 4_000].map(ms) {
            with_slow_store(async |locks, store: SlowStore| {
                println!("latency {latency:?}, wait {wait:?}");
                store.delay(latency);
                script(wait, locks).await;
            });
        }
    }
}

#[test]
fn a_free_key_is_acquired() {
    with_each_wait(async |wait, locks| {
        for _ in 0..3 {
            locks.lock("k").wait(wait).run(work(ms(0))).await.unwrap();
        }
    });
}

#[test]
fn several_free_keys_are_acquired() {
    with_each_wait(async |wait, locks| {
        let request = locks.lock_all(["a", "k"]).wait(wait);
        request.run(work(ms(0))).await.unwrap();
    });
}

#[test]
fn concurrent_readers_all_acquire_a_free_key() {
    with_each_wait(async |wait, locks| {
        let read = |_| locks.lock("k").mode(Mode::Read).wait(wait).run(work(ms(0)));
        for outcome in join_all((0..4).map(read)).await {
            outcome.unwrap();
        }
    });
}

/// The readers overlap, so their local queue outlives the failure.
#[test]
fn an_earlier_failure_does_not_fail_later_readers() {
    scenario(async |locks, store| {
        store.delay(ms(300));
        store.fail(1);

        let read = async |index: u64| {
            sleep(ms(100 * index)).await;
            let request = locks.lock("k").mode(Mode::Read).wait(ms(200));
            request.run(work(ms(0))).await
        };
        for outcome in join_all((0..100).map(read)).await.into_iter().skip(20) {
            outcome.unwrap();
        }
    });
}

#[test]
fn the_loser_of_a_race_for_a_free_key_is_told_that_it_is_busy() {
    with_each_wait(async |wait, locks| {
        let call = || locks.lock("k").wait(wait).run(work(ms(10_000)));
        let (first, second) = tokio::join!(call(), call());

        let error = first.and(second).unwrap_err();
        assert!(error.is_busy(), "{error}");
    });
}

#[test]
fn a_key_that_this_process_is_releasing_is_acquired() {
    with_each_wait(async |wait, locks| {
        drop(locks.lock("k").wait(wait).acquire().await.unwrap());
        locks.lock("k").wait(wait).run(work(ms(0))).await.unwrap();
    });
}

#[cfg(feature = "idempotent")]
#[test]
fn concurrent_calls_all_replay_a_saved_result() {
    with_each_wait(async |wait, locks| {
        let request = || {
            locks
                .lock("k")
                .wait(wait)
                .idempotent(ms(60_000))
                .name("work")
        };
        request().run(work(ms(0))).await.unwrap();

        for outcome in join_all((0..3).map(|_| request().run(hang()))).await {
            outcome.unwrap();
        }
    });
}

/// PostgreSQL only notices that a connection is dead when a request on it times out.
#[test]
fn the_repeat_of_an_unanswered_request_has_the_whole_command_timeout() {
    with_slow_store(async |locks, store| {
        sleep(ms(20_000)).await;
        store.delay(ms(600));
        store.lose_next("acquire");

        let _guard = locks.lock("k").wait(ms(200)).acquire().await.unwrap();
        assert_eq!(age(), ms(20_000 + 3_000 + 610));
    });
}
