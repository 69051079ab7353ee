//! Renewal, loss and release.

use tokio::time::sleep;

use super::*;
use crate::sim::here;

/// The ttl less its drift of 1 % and 2 ms.
const LEASE: Duration = ms(29_698);

#[test]
fn a_lease_counts_from_before_the_request() {
    scenario(async |locks, store| {
        store.delay(ms(900));
        assert_eq!(loss(locks.lock("k").watchdog(false).run(hang())).await, (LostReason::Expired, LEASE));
    });
}

#[test]
fn an_outage_stops_the_function_at_the_deadline() {
    scenario(async |locks, store| {
        let call = locks.lock("k").run(async {
            store.fail(u32::MAX);
            hang().await
        });
        assert_eq!(loss(call).await, (LostReason::Expired, LEASE));
    });
}

#[test]
fn a_lease_survives_a_shorter_outage() {
    scenario(async |locks, store| {
        let guard = locks.lock("k").acquire().await.unwrap();
        store.fail(u32::MAX);
        sleep(ms(28_000)).await;
        store.fail(0);
        sleep(ms(300_000)).await;
        guard.release().await.unwrap();
    });
}

#[test]
fn renewals_go_on_while_the_runtime_is_blocked() {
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
fn max_hold_bounds_the_remaining_time() {
    scenario(async |locks, _| {
        let guard = locks.lock("k").max_hold(ms(30_000)).acquire().await.unwrap();
        sleep(ms(29_500)).await;
        assert_eq!(guard.lease().remaining(), ms(500));
    });
}

#[test]
fn a_silent_release_ends_with_its_timeout_or_within_the_lease() {
    for (worked, returned) in [(ms(0), ms(1_000)), (ms(29_598), ms(29_688))] {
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
