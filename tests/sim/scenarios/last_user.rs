//! Tests calls that finish while somebody else still uses their token. Their result must be saved,
//! and only the token's last user may release the lock.

use std::panic::{AssertUnwindSafe, resume_unwind};
use std::pin::pin;

use futures_util::FutureExt;
use tokio::time::{sleep, timeout};

use super::slow_store::{SlowStore, with_slow_store};
use super::*;
use crate::Lease;
use crate::call::HeldLocks;
use crate::sim::facade;
use crate::sim::logs::on_event;
use crate::store::{Acquired, Lock, Store};

const KEEP: Duration = ms(600_000);

/// A request to a `SlowStore` takes 10 ms, so a call that is dropped after this long is waiting for
/// the reply to its third request. A nested call reads its result and its mark, and then saves.
const THIRD_REQUEST: Duration = ms(25);

async fn pay(locks: &LockManager, receipt: u32) -> Result<u32, LockError> {
    let request = locks.lock("k").idempotent(KEEP).name("work");
    request.run(async { Ok(receipt) }).await
}

/// Like `pay`, for a function that has a second lock attribute below its idempotent one.
#[distlock::distributed_lock(key = "k", global, idempotent = KEEP, skip(function), name = "pay", manager = locks, crate = facade)]
#[distlock::distributed_lock(key = "inner", global, manager = locks, crate = facade)]
async fn pay_with_inner_lock(
    locks: &LockManager,
    function: impl Future<Output = Result<u32, LockError>>,
) -> Result<u32, LockError> {
    function.await
}

/// Drops a call after its function has run `first` and returned, while the call is releasing its
/// inner lock.
async fn drop_during_inner_release(locks: &LockManager, store: &SlowStore, first: impl FnOnce()) {
    let function = async {
        first();
        store.lose_next("release");
        Ok(1)
    };
    let call = pay_with_inner_lock(locks, function);
    timeout(ms(1_000), call).await.unwrap_err();
}

async fn is_held_by(store: &SlowStore, lease: &Lease) -> bool {
    let lock = Lock {
        timeout: ms(1_000),
        ..Lock::new("k", "rival", ms(1_000))
    };
    let rival = store.acquire(&[lock]).await.unwrap();
    lease.is_held() && matches!(rival, Acquired::Refused(_))
}

/// Panics on the events that contain `text`, until the returned value is dropped.
fn panic_on(text: &'static str) -> impl Sized {
    on_event(move |event| {
        if format!("{event:?}").contains(text) {
            resume_unwind(Box::new("on purpose"));
        }
    })
}

#[test]
fn giving_up_a_nested_calls_save_does_not_release_its_callers_lock() {
    with_slow_store(async |locks, store| {
        store.lose_all(|_, lock| lock.save.is_some());
        let outer = locks.lock("k").run(async {
            let nested = locks.lock("k").idempotent(ms(1_000)).name("work");
            nested.run(work(ms(0))).await?;

            // The watchdog gives up after one `ttl`.
            sleep(ms(40_000)).await;
            Ok::<_, LockError>(is_held_by(&store, &Lease::current().unwrap()).await)
        });

        assert!(outer.await.unwrap());
    });
}

/// If the later call ran, a retry of the first save could overwrite its result, because both saves
/// would have the same token.
#[test]
fn a_nested_call_does_not_run_while_an_earlier_calls_save_is_being_retried() {
    with_slow_store(async |locks, store| {
        store.lose_all(|_, lock| lock.save.is_some());
        let outer = locks.lock("k").run(async {
            timeout(ms(1_000), pay(&locks, 1)).await.unwrap_err();
            pay(&locks, 2).await
        });

        assert_eq!(outer.await.unwrap(), 1);
    });
}

#[test]
fn a_save_is_not_retried_if_the_watchdog_has_too_much_to_retry() {
    with_slow_store(async |locks, store| {
        store.lose_all(|_, lock| lock.save.is_some());
        let expect_work = |_| locks.engine.tokens().expect_work();
        let _others: Vec<_> = (0..1 << 16).map(expect_work).collect();

        let outer = locks.lock("k").run(pay(&locks, 1));
        assert_eq!(timeout(KEEP / 2, outer).await.unwrap().unwrap(), 1);
    });
}

#[test]
fn giving_up_a_save_does_not_release_a_lock_that_background_work_retains() {
    with_slow_store(async |locks, store| {
        store.lose_all(|_, lock| lock.save.is_some());
        let mut closure = None;
        let call = locks
            .lock("k")
            .idempotent(ms(1_000))
            .name("work")
            .run(async {
                let lease = Lease::current().unwrap();
                closure = Some((lease.retain(), lease));
                Ok::<_, LockError>(())
            });
        call.await.unwrap();

        let (retention, lease) = closure.unwrap();
        sleep(ms(40_000)).await;
        assert!(is_held_by(&store, &lease).await);

        drop(retention);
        sleep(ms(100)).await;
        drop(locks.lock("k").acquire().await.unwrap());
    });
}

#[test]
fn a_panic_during_the_hand_over_after_a_save_does_not_release_the_next_callers_lock() {
    let _subscriber = panic_on("handed over");
    with_slow_store(async |locks, store| {
        let request = || locks.lock("k").wait(ms(60_000));
        // The save outlives both calls, so the lock is handed over when the save ends.
        let first = request().run(async {
            let nested = timeout(THIRD_REQUEST, pay(&locks, 1));
            nested.await.unwrap_err();
            Ok::<_, LockError>(Lease::current().unwrap())
        });
        let mut first = pin!(first);
        assert!(first.as_mut().now_or_never().is_none());

        let (first, next) = tokio::join!(first, request().acquire());
        let next = next.unwrap();
        assert_eq!(first.unwrap().token(), next.lease().token());

        sleep(ms(1_000)).await;
        assert!(is_held_by(&store, next.lease()).await);
    });
}

#[test]
fn a_panic_during_a_hand_over_does_not_release_the_next_callers_lock() {
    let _subscriber = panic_on("handed over");
    with_slow_store(async |locks, store| {
        let request = || locks.lock("k").wait(ms(60_000));
        let first = request().acquire().await.unwrap();
        let token = first.lease().token().to_owned();
        let mut next = pin!(request().acquire());
        assert!(next.as_mut().now_or_never().is_none());

        let released = AssertUnwindSafe(first.release()).catch_unwind();
        assert!(released.await.is_err(), "the subscriber didn't panic");
        let next = next.await.unwrap();
        assert_eq!(token, next.lease().token());

        sleep(ms(1_000)).await;
        assert!(is_held_by(&store, next.lease()).await);
    });
}

#[test]
fn a_save_is_retried_after_the_subscriber_panics() {
    let _subscriber = panic_on("could not be saved");
    with_slow_store(async |locks, store| {
        let outer = locks.lock("k").run(async {
            store.lose_next("renew");
            pay(&locks, 1).await
        });

        assert_eq!(outer.await.unwrap(), 1);
        sleep(ms(1_000)).await;
        assert!(store.has_result("k"));
    });
}

#[test]
fn a_lock_is_not_handed_over_after_a_save_has_found_it_lost() {
    scenario(async |locks, store| {
        let other = manager(&store).await;
        let request = || locks.lock("k").wait(ms(60_000));
        let first = request().run(async {
            let lease = Lease::current().unwrap();
            let lose_to_a_rival = async {
                // `TestStore::lose` would notify the holder.
                let lock = Lock::new("k", lease.token(), ms(0));
                store.release(&[lock], &|_, _| ()).await;
                pay(&other, 2).await?;
                store.delay(ms(10));
                Ok::<_, LockError>(1)
            };

            // Drop the nested call before the store has rejected its result.
            let nested = locks
                .lock("k")
                .idempotent(KEEP)
                .name("work")
                .run(lose_to_a_rival);
            timeout(ms(5), nested).await.unwrap_err();
            Ok::<_, LockError>(lease)
        });
        let mut first = pin!(first);
        assert!(first.as_mut().now_or_never().is_none());

        let (first, next) = tokio::join!(first, request().acquire());
        assert_ne!(first.unwrap().token(), next.unwrap().lease().token());
    });
}

#[test]
fn a_nested_calls_result_is_saved_if_it_is_dropped_while_releasing_an_inner_lock() {
    with_slow_store(async |locks, store| {
        let outer = locks.lock("k").run(async {
            drop_during_inner_release(&locks, &store, || ()).await;
            pay_with_inner_lock(&locks, async { Ok(2) }).await
        });
        assert_eq!(outer.await.unwrap(), 1);

        sleep(ms(100)).await;
        assert!(store.has_result("k"));
    });
}

#[test]
fn a_dropped_calls_result_is_saved_while_background_work_retains_its_lock() {
    with_slow_store(async |locks, store| {
        let mut retention = None;
        let retain_outer = || retention = HeldLocks::of_this_task().retain().into_iter().next();
        drop_during_inner_release(&locks, &store, retain_outer).await;

        sleep(ms(100)).await;
        assert!(retention.is_some() && store.has_result("k"));
    });
}

#[test]
fn a_result_is_saved_if_the_release_of_an_inner_lock_panics() {
    with_slow_store(async |locks, store| {
        let subscriber = panic_on("lock released");
        let call = pay_with_inner_lock(&locks, async { Ok(1) });
        AssertUnwindSafe(call).catch_unwind().await.unwrap_err();
        drop(subscriber);

        sleep(ms(100)).await;
        assert!(store.has_result("k"));
    });
}
