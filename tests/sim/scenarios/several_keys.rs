//! Tests which requests a call sends, and which locks it holds, while it waits for several keys.

use std::sync::atomic::Ordering;

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::recorder::Recorder;
use super::*;
use crate::LockRequest;

fn all_keys(locks: &LockManager) -> LockRequest {
    locks.lock_all(["a", "b", "c"]).wait(ms(5_000))
}

/// Acquires `key` now, and returns a future that releases it at `millis`.
pub(super) async fn hold_until(
    locks: &LockManager,
    key: &str,
    millis: u64,
) -> impl Future<Output = ()> + use<> {
    let guard = locks.lock(key).acquire().await.unwrap();
    async move {
        sleep(ms(millis).saturating_sub(age())).await;
        guard.release().await.unwrap();
    }
}

#[test]
fn a_call_requests_all_its_keys_together_after_waiting_for_a_busy_key() {
    for (is_atomic, busy, expected) in [
        (true, "a", "abc, a, wait a, abc"),
        (true, "b", "abc, a, b, wait b, abc"),
        (true, "c", "abc, a, b, c, wait c, abc"),
        (false, "a", "abc, a, wait a, b, c, abc"),
    ] {
        scenario(async |other, store| {
            let (locks, recorder) = Recorder::start(&store, is_atomic).await;
            let holder = hold_until(&other, busy, 10).await;
            let (guard, ()) = tokio::join!(all_keys(&locks).acquire(), holder);
            assert_eq!(recorder.requests(), expected);
            assert_eq!(age(), ms(10), "the first round must not pause");

            // Check that the lease renews and releases every key, even if the keys were acquired
            // with different tokens.
            sleep(ms(60_000)).await;
            guard.unwrap().release().await.unwrap();
            drop(other.lock_all(["a", "b", "c"]).acquire().await.unwrap());
        });
    }
}

#[test]
fn the_fencing_token_exceeds_tokens_issued_while_the_call_was_waiting() {
    scenario(async |other, store| {
        let (locks, _) = Recorder::start(&store, true).await;
        let first = other.lock("a").acquire().await.unwrap();
        let others = async {
            sleep(ms(10)).await;
            let last = other.lock("c").fencing_token(true).acquire().await.unwrap();
            let token = last.lease().fencing_token().unwrap();
            last.release().await.unwrap();
            first.release().await.unwrap();
            token
        };

        let call = all_keys(&locks).fencing_token(true).acquire();
        let (guard, earlier) = tokio::join!(call, others);
        assert!(guard.unwrap().lease().fencing_token().unwrap() > earlier);
    });
}

#[test]
fn a_call_keeps_its_acquired_keys_while_it_waits_for_another() {
    for (is_atomic, expected) in [
        (true, "abc, a, wait a, abc, b, c, wait c, abc"),
        (false, "abc, a, wait a, b, c, wait c, abc"),
    ] {
        scenario(async |other, store| {
            let (locks, recorder) = Recorder::start(&store, is_atomic).await;
            let first = hold_until(&other, "a", 10).await;
            let last = hold_until(&other, "c", 1_000).await;
            let rival = async {
                sleep(ms(500)).await;
                other.lock("a").acquire().await
            };

            let (guard, rival, (), ()) =
                tokio::join!(all_keys(&locks).acquire(), rival, first, last);
            assert!(guard.is_ok() && rival.unwrap_err().is_busy());
            assert_eq!(recorder.requests(), expected);
        });
    }
}

#[test]
fn an_unanswered_multi_key_request_leaves_no_locks_behind() {
    scenario(async |other, store| {
        let (locks, recorder) = Recorder::start(&store, true).await;
        let holder = hold_until(&other, "a", 10).await;
        let lose_reply = async {
            holder.await;
            store.drop_replies(1);
            sleep(ms(100)).await;
            assert!(other.lock("c").acquire().await.unwrap_err().is_busy());
        };

        let (call, ()) = tokio::join!(timeout(ms(500), all_keys(&locks).acquire()), lose_reply);
        assert!(call.is_err());
        assert_eq!(recorder.requests(), "abc, a, wait a, abc");

        sleep(ms(10)).await;
        drop(other.lock_all(["a", "b", "c"]).acquire().await.unwrap());
    });
}

/// When a reply is lost, the call cleans up by releasing key `a`. It must therefore acquire `a`
/// again with a new token.
#[test]
fn a_multi_key_call_starts_over_if_a_key_is_busy_after_a_lost_reply() {
    scenario(async |other, store| {
        let (locks, recorder) = Recorder::start(&store, true).await;
        let first = hold_until(&other, "a", 10).await;
        let last = hold_until(&other, "c", 4_000).await;
        let lose_reply = async {
            first.await;
            store.drop_replies(1);
        };

        let (guard, (), ()) = tokio::join!(all_keys(&locks).acquire(), lose_reply, last);
        drop(guard.unwrap());
        let expected = "abc, a, wait a, abc, abc, a, abc, b, c, wait c, abc";
        assert_eq!(recorder.requests(), expected);
    });
}

/// Simulates a process that locks `keys` in a loop. Panics if any call has to wait for more than
/// 500 ms.
async fn keep_calling(store: &TestStore, keys: &[&str]) {
    let (locks, _) = Recorder::start(store, true).await;
    while age() < ms(2_000) {
        let request = locks.lock_all(keys.iter().copied()).wait(ms(500));
        request.run(work(ms(10))).await.unwrap();
    }
}

/// Competing callers keep locking the individual keys, so the keys are never all free at the same
/// time.
#[test]
fn a_multi_key_caller_does_not_starve() {
    scenario(async |_, store| {
        store.delay(ms(1));
        let callers: [&[&str]; 4] = [&["a"], &["b"], &["a", "b"], &["a", "c"]];
        let twice = callers.into_iter().chain(callers);
        join_all(twice.map(|keys| keep_calling(&store, keys))).await;
    });
}

#[test]
fn a_multi_key_call_backs_off_between_attempts_until_its_deadline() {
    scenario(async |_, store| {
        let (locks, recorder) = Recorder::start(&store, true).await;
        recorder.refuses_several.store(true, Ordering::Relaxed);

        // Delay each request so that virtual time passes. A retry loop that never sleeps then fails
        // the test instead of hanging it.
        store.delay(ms(1));
        assert!(all_keys(&locks).acquire().await.unwrap_err().is_busy());
        assert!((ms(5_000)..ms(5_010)).contains(&age()), "{:?}", age());

        let rounds = recorder.requests().matches("abc").count();
        assert!((10..30).contains(&rounds), "{rounds} rounds");
    });
}

/// With pauses of 800 to 850 ms, a reservation and its cooldown last for 1,950 ms.
#[test]
fn a_multi_key_call_asks_for_no_reservation_until_its_last_one_has_cooled_down() {
    for (keys, expected) in [(&["a", "b"][..], "R--R--R--"), (&["a"], "RRRRRRRR-")] {
        scenario(async |other, store| {
            let (locks, recorder) = Recorder::start(&store, true).await;
            let _holder = other.lock("a").acquire().await.unwrap();

            let backoff = crate::Backoff::from_millis(800, 800);
            let request = locks.lock_all(keys.iter().copied()).backoff(backoff);
            assert!(request.retry(8).acquire().await.unwrap_err().is_busy());
            assert_eq!(*recorder.reservations.lock().unwrap(), expected);
        });
    }
}

/// The release of `c` takes from 5 ms to 305 ms, and the call receives `a` at 10 ms.
#[test]
fn a_short_wait_does_not_blame_the_store_while_this_process_is_releasing_a_later_key() {
    scenario(async |other, store| {
        let (locks, _) = Recorder::start(&store, true).await;
        let holder = hold_until(&other, "a", 10).await;

        let earlier = locks.lock("c").acquire().await.unwrap();
        let slow_release = async {
            sleep(ms(5)).await;
            store.delay(ms(300));
            drop(earlier);
            sleep(ms(1)).await;
            store.delay(Duration::ZERO);
        };

        let call = all_keys(&locks).wait(ms(20)).run(work(ms(0)));
        tokio::join!(call, holder, slow_release).0.unwrap();
        assert_eq!(age(), ms(305));
    });
}
