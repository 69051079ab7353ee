//! Tests exactly when a lease is renewed, lost and released.

use std::sync::Arc;
use std::task::{Context, Wake};

use futures_util::FutureExt;
use tokio::time::sleep;

use super::*;
use crate::Lease;
use crate::request::{Acquisition, Request};
use crate::sim::here;
use crate::store::{Lock, Store};

/// The ttl minus the allowance for clock drift, which is 1% plus 2 ms.
const LEASE: Duration = ms(29_698);

/// The time left on the lease one millisecond before a renewal: two thirds of the ttl, minus the
/// drift allowance.
const LEAST_LEFT: Duration = ms(19_699);

#[test]
fn a_lease_is_measured_from_when_the_request_was_sent() {
    scenario(async |locks, store| {
        store.delay(ms(900));
        assert_eq!(
            loss(locks.lock("k").watchdog(false).run(hang())).await,
            (LostReason::Expired, LEASE)
        );
    });
}

#[test]
fn an_outage_stops_the_function_when_its_lease_expires() {
    scenario(async |locks, store| {
        let call = locks.lock("k").run(async {
            store.fail(u32::MAX);
            hang().await
        });
        assert_eq!(loss(call).await, (LostReason::Expired, LEASE));
    });
}

#[test]
fn a_lease_survives_an_outage_that_ends_before_it_expires() {
    scenario(async |locks, store| {
        let guard = locks.lock("k").acquire().await.unwrap();
        store.fail(u32::MAX);
        sleep(ms(28_000)).await;
        store.fail(0);
        sleep(ms(300_000)).await;
        guard.release().await.unwrap();
    });
}

/// Makes the store fail just before a renewal, when the lease has the least time left.
async fn fail_before_a_renewal(lease: &Lease, store: &TestStore) {
    // The first renewal happens at a random time. After that, the lease is renewed every `ttl / 3`.
    sleep(ms(10_001)).await;
    sleep(lease.remaining().saturating_sub(LEAST_LEFT)).await;
    store.fail(u32::MAX);
}

#[test]
fn a_lock_survives_an_outage_for_about_two_thirds_of_its_ttl_in_the_worst_case() {
    scenario(async |locks, store| {
        let guard = locks.lock("k").acquire().await.unwrap();
        fail_before_a_renewal(guard.lease(), &store).await;
        let begin = age();
        guard.lease().lost().await;
        assert_eq!(age(), begin + LEAST_LEFT);
    });
}

#[cfg(feature = "idempotent")]
#[test]
fn the_work_can_run_twice_if_an_outage_lasts_over_two_thirds_of_the_ttl() {
    for (outage, expected) in [(ms(19_990), 1), (ms(20_010), 2)] {
        scenario(async |locks, store| {
            let request = |locks: &LockManager| {
                locks
                    .lock("k")
                    .wait(ms(5_000))
                    .idempotent(ms(600_000))
                    .name("work")
            };
            let other = manager(&store).await;
            let first = request(&locks).run(async {
                fail_before_a_renewal(&Lease::current().unwrap(), &store).await;
                Ok::<_, LockError>(1)
            });
            assert_eq!(first.await.unwrap(), 1);
            sleep(outage).await;
            store.fail(0);
            // The second call reaches the store before the first call's next attempt to save its
            // result.
            let second = request(&other).run(async { Ok::<_, LockError>(2) });
            assert_eq!(second.await.unwrap(), expected, "after {outage:?}");
        });
    }
}

#[test]
fn renewals_succeed_even_if_replies_take_longer_than_the_command_timeout() {
    scenario(async |locks, store| {
        let guard = locks.lock("k").acquire().await.unwrap();
        store.delay(ms(7_000));
        sleep(ms(300_000)).await;
        assert!(guard.lease().is_held());
    });
}

#[test]
fn renewals_continue_while_the_runtime_is_blocked() {
    scenario(async |locks, _| {
        let guard = locks.lock("k").acquire().await.unwrap();
        here().block(ms(300_000));
        tokio::task::yield_now().await;
        assert_eq!(age(), ms(300_000));
        guard.release().await.unwrap();
    });
}

#[test]
fn max_hold_stops_the_function_and_frees_the_lock() {
    scenario(async |locks, _| {
        let call = locks.lock("k").max_hold(ms(100_000)).run(hang());
        assert_eq!(loss(call).await, (LostReason::HeldTooLong, ms(100_000)));
        sleep(ms(1)).await;
        drop(locks.lock("k").acquire().await.unwrap());
    });
}

#[test]
fn max_hold_limits_the_remaining_time_that_a_lease_reports() {
    scenario(async |locks, _| {
        let guard = locks
            .lock("k")
            .max_hold(ms(30_000))
            .acquire()
            .await
            .unwrap();
        sleep(ms(29_500)).await;
        assert_eq!(guard.lease().remaining(), ms(500));
    });
}

/// The call returns when the command timeout fires or the lease expires, whichever comes first.
#[test]
fn a_call_does_not_wait_indefinitely_for_an_unanswered_release() {
    for (worked, returned) in [(ms(0), ms(3_000)), (ms(29_598), ms(29_688))] {
        scenario(async |locks, store| {
            let call = locks.lock("k").watchdog(false).run(async {
                store.drop_replies(u32::MAX);
                work(worked).await
            });
            call.await.unwrap();
            assert_eq!(age(), returned);
        });
    }
}

#[test]
fn a_function_does_not_continue_if_its_lease_expired_while_the_process_was_frozen() {
    scenario(async |locks, _| {
        let call = locks.lock("k").run(async {
            here().freeze(LEASE);
            tokio::task::yield_now().await;
            panic!("a step without the lock")
        });
        assert_eq!(loss(call).await, (LostReason::Expired, LEASE));
    });
}

#[test]
fn acquire_fails_if_the_reply_is_read_after_the_lease_has_expired() {
    scenario(async |locks, store| {
        store.delay(ms(10));
        let (outcome, ()) = tokio::join!(locks.lock("k").acquire(), async { here().freeze(LEASE) });
        assert!(
            matches!(outcome, Err(LockError::Store { .. })),
            "{outcome:?}"
        );
    });
}

/// The releases are timed so that some of them happen while a renewal is in flight.
#[test]
fn a_release_during_a_renewal_is_not_reported_as_a_lost_lock() {
    scenario(async |locks, store| {
        store.delay(ms(900));
        let calls = (10..20).map(|key| locks.lock(key.to_string()).run(work(ms(500 * key))));
        futures_util::future::try_join_all(calls).await.unwrap();
    });
}

#[test]
fn a_panicking_waker_does_not_kill_the_watchdog() {
    struct Panics;
    impl Wake for Panics {
        fn wake(self: Arc<Self>) {
            std::panic::resume_unwind(Box::new("on purpose"));
        }
    }
    scenario(async |locks, _| {
        let mut call = Box::pin(locks.lock("theirs").watchdog(false).run(hang()));
        assert!(
            call.as_mut()
                .poll(&mut Context::from_waker(&Arc::new(Panics).into()))
                .is_pending()
        );
        locks.lock("ours").run(work(10 * LEASE)).await.unwrap();
    });
}

#[test]
#[ignore = "needs much CPU time"]
fn renewals_stop_even_if_the_watchdogs_release_queue_is_full() {
    scenario(async |locks, _| {
        let guard = locks.lock("k").acquire().await.unwrap();
        let (lease, tokens) = (guard.lease().clone(), locks.engine.tokens());
        let other = Arc::new(Request::nothing());
        for _ in 0..1 << 16 {
            drop(tokens.ask(Acquisition::new(other.clone())));
        }

        drop(guard);
        sleep(LEASE / 2).await;
        let is_locked = async || locks.lock("k").acquire().await.is_err();
        assert!(lease.kept_for().is_zero() && is_locked().await);
        sleep(LEASE).await;
        assert!(!is_locked().await);
    });
}

#[test]
fn a_renewed_lease_is_measured_from_when_the_renewal_was_sent() {
    scenario(async |locks, store| {
        store.delay(ms(2_000));
        let guard = locks.lock("k").acquire().await.unwrap();

        for _ in 0..30 {
            sleep(ms(1_000)).await;
            assert!(guard.lease().remaining() + ms(2_000) <= LEASE);
        }
        guard.release().await.unwrap();
    });
}

/// The process is paused until its lease has expired locally, although the store still holds the
/// lock. The release must report the loss even if it runs before the watchdog has noticed.
#[test]
fn a_release_just_after_expiry_reports_the_lock_as_lost() {
    scenario(async |locks, _| {
        let guard = locks.lock("k").acquire().await.unwrap();
        here().freeze(LEASE + ms(100));

        let release = here().spawn(loss(guard.release()));
        assert_eq!(release.await.unwrap().0, LostReason::Expired);
    });
}

#[test]
fn releasing_a_multi_key_lock_reports_it_as_lost_if_any_of_its_keys_was_lost() {
    for key in ["a", "b"] {
        scenario(async |locks, store| {
            let guard = locks.lock_all(["a", "b"]).acquire().await.unwrap();

            // Release the lock directly in the store, because `TestStore::lose` would notify the
            // holder.
            let holder = locks.status(key).await.unwrap().holders.remove(0);
            let token = holder.token.unwrap();
            store
                .release(&[Lock::new(key, &token, ms(0))], &|_, _| ())
                .await;

            assert_eq!(loss(guard.release()).await.0, LostReason::Gone);
        });
    }
}

#[test]
fn a_failed_release_is_retried() {
    scenario(async |locks, store| {
        let guard = locks.lock("k").acquire().await.unwrap();
        store.fail(1);
        guard.release().await.unwrap_err();

        sleep(ms(1_000)).await;
        assert!(!locks.status("k").await.unwrap().is_held());
    });
}

#[test]
fn losing_the_lock_stops_a_nested_call_that_has_moved_to_another_task() {
    scenario(async |locks, store| {
        let outer = locks.lock("k").on_lost(crate::OnLost::Finish).run(async {
            let mut nested = Box::pin(locks.lock("k").run(hang()));
            assert!(nested.as_mut().now_or_never().is_none());
            let moved = here().spawn(nested);
            sleep(ms(10)).await;

            assert!(store.lose("k"));
            moved.await.unwrap()
        });

        assert_eq!(loss(outer).await, (LostReason::Gone, ms(10)));
    });
}
