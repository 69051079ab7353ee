//! Tests how a lease is shortened when a call finishes before its `min_hold` has passed.

use tokio::time::{sleep, timeout};

use super::*;
use crate::call::innermost;
use crate::{LockRequest, Mode, Release};

fn limited(locks: &LockManager) -> LockRequest {
    locks.lock("k").permits(1).min_hold(ms(5_000))
}

/// Asserts that another process acquires the permit at `end`. This proves that the permit was
/// released, because its lease doesn't expire until later.
async fn assert_released_at(store: &TestStore, end: Duration) {
    let next = manager(store)
        .await
        .lock("k")
        .permits(1)
        .wait(end + ms(60_000));
    next.run(work(ms(0))).await.unwrap();
    assert!((end..end + ms(100)).contains(&age()), "{:?}", age());
}

/// The call shortens its lease so that the lease would expire one second after `min_hold` ends. The
/// permit must be released before that.
#[test]
fn a_permit_is_released_as_soon_as_min_hold_has_passed() {
    scenario(async |locks, store| {
        limited(&locks).run(work(ms(100))).await.unwrap();
        assert_eq!(time_left(&store).await, Some(ms(5_900)));
        assert_released_at(&store, ms(5_000)).await;
    });
}

#[test]
fn the_lease_of_a_rate_limit_permit_is_shortened_even_if_min_hold_is_almost_over() {
    scenario(async |locks, store| {
        limited(&locks).run(work(ms(4_990))).await.unwrap();
        assert_eq!(time_left(&store).await, Some(ms(1_010)));
        assert_released_at(&store, ms(5_000)).await;
    });
}

#[test]
fn releasing_a_permit_before_min_hold_has_passed_shortens_its_lease() {
    scenario(async |locks, store| {
        let guard = limited(&locks).acquire().await.unwrap();
        let lease = guard.lease().clone();
        guard.release().await.unwrap();

        assert!((ms(5_000)..ms(6_000)).contains(&lease.remaining()));
        assert_eq!(time_left(&store).await, Some(ms(6_000)));
        assert_released_at(&store, ms(5_000)).await;
        assert!(lease.has_ended(), "{lease:?}");
    });
}

#[test]
#[ignore = "needs much CPU time"]
fn the_lease_of_an_exclusive_lock_or_a_reader_is_shortened_too() {
    for mode in [Mode::Write, Mode::Read] {
        scenario(async |locks, store| {
            let lock = locks.lock("k").mode(mode).min_hold(ms(3_600_000));
            let body = async { Ok::<_, LockError>(innermost().unwrap()) };
            let lease = lock.run(body).await.unwrap();

            assert_eq!(time_left(&store).await, Some(ms(3_601_000)), "{mode:?}");
            assert_released_at(&store, ms(3_600_000)).await;
            assert!(lease.has_ended(), "the lease was reported as lost");
        });
    }
}

#[test]
fn a_local_waiter_does_not_take_over_a_shortened_lease() {
    scenario(async |locks, store| {
        let request = || locks.lock("k").wait(ms(60_000));
        let first = request().min_hold(ms(5_000)).run(work(ms(100)));
        let next = async {
            sleep(ms(50)).await;
            request().acquire().await.unwrap()
        };
        let (first, next) = tokio::join!(first, next);
        first.unwrap();

        assert_eq!(age(), ms(5_000));
        assert!(time_left(&store).await >= Some(next.lease().remaining()));
    });
}

#[test]
fn the_lease_of_a_cancelled_call_is_not_shortened() {
    scenario(async |locks, store| {
        assert!(timeout(ms(100), limited(&locks).run(hang())).await.is_err());

        sleep(ms(900)).await;
        assert_eq!(time_left(&store).await, Some(ms(29_000)));
    });
}

#[test]
fn a_lease_is_not_shortened_while_a_blocking_closure_keeps_the_lock_held() {
    scenario(async |locks, store| {
        let retain = async { Ok::<_, LockError>(innermost().unwrap().retain()) };
        let retention = limited(&locks).run(retain).await.unwrap();
        assert_eq!(time_left(&store).await, Some(ms(30_000)));

        sleep(ms(60_000)).await;
        assert!(time_left(&store).await.is_some());

        drop(retention);
        assert_released_at(&store, ms(60_000)).await;
    });
}

#[test]
fn a_renewal_in_flight_does_not_delay_the_release() {
    scenario(async |locks, store| {
        // The first renewal is sent after 5 to 10 s, so it arrives after 11 to 16 s.
        let body = async {
            store.delay(ms(6_000));
            sleep(ms(10_500)).await;
            store.delay(ms(0));
            Ok::<_, LockError>(innermost().unwrap())
        };
        let request = limited(&locks).min_hold(ms(15_000));
        let lease = request.run(body).await.unwrap();
        assert_eq!(time_left(&store).await, Some(ms(5_500)));

        assert_released_at(&store, ms(15_000)).await;
        assert!(lease.has_ended(), "{lease:?}");
    });
}

#[test]
fn a_call_still_succeeds_and_releases_its_permit_on_time_if_shortening_the_lease_fails() {
    for fault in [TestStore::fail, TestStore::drop_replies] {
        scenario(async |locks, store| {
            let body = async {
                fault(&store, 1);
                Ok::<_, LockError>(7)
            };
            assert_eq!(limited(&locks).run(body).await.unwrap(), 7);
            assert_released_at(&store, ms(5_000)).await;
        });
    }
}

#[test]
fn a_revoked_permit_is_still_held_until_the_end_of_min_hold() {
    for has_finished in [false, true] {
        scenario(async |locks, store| {
            let guard = limited(&locks).acquire().await.unwrap();
            if has_finished {
                guard.release().await.unwrap();
                assert_eq!(locks.revoke("k").await.unwrap().len(), 1);
            } else {
                assert_eq!(locks.revoke("k").await.unwrap().len(), 1);
                guard.release().await.unwrap();
            }
            assert_released_at(&store, ms(5_000)).await;
        });
    }
}

#[test]
fn after_a_shutdown_a_permit_stays_held_until_the_end_of_min_hold() {
    scenario(async |locks, store| {
        limited(&locks).run(work(ms(100))).await.unwrap();
        locks.shutdown(ms(60_000)).await;

        assert_eq!(age(), ms(100));
        assert_eq!(time_left(&store).await, Some(ms(4_900)));
    });
}

#[test]
fn a_slow_request_to_shorten_a_lease_does_not_undo_the_last_renewal_of_a_shutdown() {
    for release in [Release::Confirmed, Release::Background] {
        scenario(async |locks, store| {
            let body = async {
                store.delay(ms(500));
                Ok::<_, LockError>(())
            };
            let shutdown = async {
                sleep(ms(100)).await;
                store.delay(ms(0));
                locks.shutdown(ms(1)).await;
            };
            let (result, ()) = tokio::join!(limited(&locks).release(release).run(body), shutdown);
            result.unwrap();

            sleep(ms(2_000).saturating_sub(age())).await;
            assert_eq!(time_left(&store).await, Some(ms(3_000)), "{release:?}");
        });
    }
}

#[test]
fn dropping_a_call_does_not_cancel_the_shortening_of_its_lease() {
    scenario(async |locks, store| {
        let body = async {
            store.delay(ms(500));
            Ok::<_, LockError>(())
        };
        let call = limited(&locks).run(body);
        timeout(ms(100), call).await.unwrap_err();
        store.delay(ms(0));

        // The request asks for 6 s, and arrives at 500 ms.
        sleep(ms(1_900)).await;
        assert_eq!(time_left(&store).await, Some(ms(4_500)));
    });
}

#[test]
fn a_call_waits_for_its_lease_to_be_shortened_only_in_confirmed_release_mode() {
    for (release, end) in [(Release::Confirmed, 1_000), (Release::Background, 0)] {
        scenario(async |locks, store| {
            let body = async {
                store.delay(ms(1_000));
                Ok::<_, LockError>(())
            };
            limited(&locks).release(release).run(body).await.unwrap();
            assert_eq!(age(), ms(end), "{release:?}");

            sleep(ms(2_000 - end)).await;
            store.delay(ms(0));
            assert_eq!(time_left(&store).await, Some(ms(5_000)), "{release:?}");
            assert_released_at(&store, ms(5_000)).await;
        });
    }
}

/// Nothing renews a shortened lease, so no waiter could use it. An offer would delay the release by a
/// second if that waiter isn't polled.
#[test]
fn a_shortened_lease_is_released_rather_than_offered_to_a_local_waiter() {
    scenario(async |locks, store| {
        let request = || locks.lock("k").ttl(ms(1_500)).wait(ms(60_000));
        let guard = request().min_hold(ms(200)).acquire().await.unwrap();
        let mut paused = Box::pin(request().acquire());
        timeout(ms(10), &mut paused).await.unwrap_err();

        guard.release().await.unwrap();
        sleep(ms(250)).await;
        assert_eq!(time_left(&store).await, None);
    });
}
