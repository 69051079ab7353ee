//! Tests local handovers, in which a holder passes its lock directly to a waiter in the same
//! process. The waiter's function must not start under a lease that the process knows is lost.

use std::pin::pin;

use futures_util::FutureExt;
use tokio::time::sleep;

use super::*;
use crate::call::innermost;
use crate::sim::here;
use crate::store::{Lock, Store};
use crate::{LockGuard, OnLost};

/// Runs `release`, and returns whether a waiter in the same process took over the holder's lease.
/// The waiter uses `on_lost = finish`, so nothing would stop its function once it had started.
async fn is_handed_over(locks: &LockManager, release: impl AsyncFnOnce(LockGuard)) -> bool {
    let request = || {
        locks
            .lock("k")
            .ttl(ms(300))
            .wait(ms(600_000))
            .on_lost(OnLost::Finish)
    };
    let holder = request().acquire().await.unwrap();
    let token = holder.lease().token().to_owned();
    let mut waiter =
        pin!(request().run(async { Ok::<_, LockError>(innermost().unwrap().token() == token) }));
    assert!(waiter.as_mut().now_or_never().is_none());
    release(holder).await;
    waiter.await.unwrap()
}

#[test]
fn a_lock_that_is_still_valid_is_handed_over_to_the_next_local_waiter() {
    scenario(async |locks, _| assert!(is_handed_over(&locks, async |holder| drop(holder)).await));
}

#[test]
fn a_lost_lock_is_not_handed_over() {
    scenario(async |locks, store| {
        assert!(!is_handed_over(&locks, async |_holder| assert!(store.lose("k"))).await);
    });
}

#[test]
fn a_lock_is_not_handed_over_if_the_process_freezes_until_the_lease_expires() {
    scenario(async |locks, _| {
        let release = async |holder| {
            drop(holder);
            here().freeze(ms(30_000));
            tokio::task::yield_now().await;
        };
        assert!(!is_handed_over(&locks, release).await);
    });
}

#[test]
fn a_handover_is_cancelled_if_the_store_reports_the_lock_lost() {
    scenario(async |locks, store| {
        let release = async |holder| {
            drop(holder);
            assert!(store.lose("k"));
        };
        assert!(!is_handed_over(&locks, release).await);
    });
}

#[test]
fn a_handover_is_cancelled_if_a_renewal_finds_the_lock_lost() {
    scenario(async |locks, store| {
        let release = async |holder: LockGuard| {
            // Wait until the first renewal has been sent. The second renewal follows a third of the
            // ttl later, when the lease has 195 ms left.
            sleep(ms(101)).await;
            store
                .release(&[Lock::new("k", holder.lease().token(), ms(0))], &|_, _| ())
                .await;
            store.delay(ms(30));
            sleep(holder.lease().remaining().saturating_sub(ms(193))).await;
            assert!(holder.lease().is_held(), "the renewal is still in flight");
            drop(holder);
            sleep(ms(35)).await;
        };
        assert!(!is_handed_over(&locks, release).await);
    });
}

#[test]
fn a_hand_over_does_not_extend_the_lease() {
    scenario(async |locks, _| {
        let request = || locks.lock("k").wait(ms(60_000));
        let holder = request().acquire().await.unwrap();
        let waiter = here().spawn(request().acquire());
        sleep(ms(10)).await;

        let remaining = holder.lease().remaining();
        drop(holder);
        let successor = waiter.await.unwrap().unwrap();
        assert_eq!(successor.lease().remaining(), remaining);
    });
}

#[test]
fn a_lock_is_released_immediately_if_the_next_waiter_is_dropped() {
    scenario(async |locks, _| {
        let request = || locks.lock("k").wait(ms(60_000));
        let holder = request().acquire().await.unwrap();
        let mut waiter = Box::pin(request().acquire());
        assert!(waiter.as_mut().now_or_never().is_none());

        drop(holder);
        drop(waiter);
        sleep(ms(10)).await;
        assert!(!locks.status("k").await.unwrap().is_held());
    });
}
