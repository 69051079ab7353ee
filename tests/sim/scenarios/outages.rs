//! Tests which requests a lock manager sends, delays or rejects when the store is down or
//! overloaded.

use futures_util::FutureExt;
use futures_util::future::join_all;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::slow_store::{MAX_IN_FLIGHT, SlowStore, with_slow_store};
use super::*;
use crate::LockRequest;
use crate::sim::here;

fn start(request: LockRequest) -> JoinHandle<Result<(), LockError>> {
    here().spawn(request.run(work(ms(0))))
}

/// Pauses the store, and waits until the lock manager has detected the outage.
async fn take_down(locks: &LockManager, store: &SlowStore) {
    store.pause(true);
    locks.lock("first").acquire().await.unwrap_err();
    sleep(ms(4_000)).await;
    store.take_requests();
}

#[test]
fn only_pings_are_sent_to_a_store_that_is_down() {
    with_slow_store(async |locks, store| {
        let held = locks.lock("held").ttl(ms(600_000)).acquire().await.unwrap();
        let queued = start(locks.lock("held").wait(ms(60_000)));
        sleep(ms(500)).await;
        take_down(&locks, &store).await;
        drop(held);
        let calls = [
            queued,
            start(locks.lock("waits").wait(ms(60_000))),
            start(locks.lock("retries").retry(20)),
        ];
        let error = locks
            .lock("k")
            .acquire()
            .now_or_never()
            .unwrap()
            .unwrap_err();
        assert!(
            error.is_transient() && error.to_string().ends_with("the store is down: no answer"),
            "{error}"
        );
        sleep(ms(10_000)).await;
        let requests = store.take_requests();
        assert!(
            requests.len() <= 10 && requests.iter().all(|(method, _)| *method == "ping"),
            "{requests:?}"
        );
        store.pause(false);
        assert!(
            join_all(calls)
                .await
                .into_iter()
                .all(|outcome| outcome.unwrap().is_ok())
        );
    });
}

/// Replies are delayed by just under half the ttl. With a longer delay, the lease would expire,
/// because a renewal isn't sent until the previous one has completed.
#[test]
fn a_renewal_waits_for_a_slow_reply_as_long_as_the_lease_is_valid() {
    with_slow_store(async |locks, store| {
        let guard = locks.lock("k").ttl(ms(15_000)).acquire().await.unwrap();
        store.delay(ms(7_000));
        sleep(ms(300_000)).await;
        assert!(guard.lease().is_held());
    });
}

#[test]
fn an_unanswered_renewal_is_retried_once_the_store_replies_to_a_later_ping() {
    with_slow_store(async |locks, store| {
        let guard = locks.lock("k").acquire().await.unwrap();
        store.lose_next("renew");
        sleep(ms(60_000)).await;
        assert!(guard.lease().is_held());
    });
}

#[test]
#[ignore = "needs much CPU time"]
fn new_calls_do_not_wait_behind_the_backlog_from_an_outage() {
    with_slow_store(async |locks, store| {
        take_down(&locks, &store).await;
        let backlog: Vec<_> = (0..200)
            .map(|key| start(locks.lock(key.to_string()).wait(ms(60_000))))
            .collect();
        sleep(ms(10)).await;
        store.pause(false);
        sleep(ms(500)).await;
        let begin = age();
        start(locks.lock("new")).await.unwrap().unwrap();
        assert!(
            age() < begin + ms(150) && !backlog[100].is_finished(),
            "{begin:?} to {:?}",
            age()
        );
        assert!(
            join_all(backlog)
                .await
                .into_iter()
                .all(|outcome| outcome.unwrap().is_ok())
        );
    });
}

#[test]
fn a_dead_shard_does_not_affect_other_shards() {
    with_slow_store(async |locks, store| {
        take_down(&locks, &store).await;
        start(locks.lock("b")).await.unwrap().unwrap();
        locks
            .lock_all(["b", "k"])
            .acquire()
            .now_or_never()
            .unwrap()
            .unwrap_err();
    });
}

#[test]
fn locking_works_again_as_soon_as_a_ping_succeeds_after_an_outage() {
    with_slow_store(async |locks, store| {
        take_down(&locks, &store).await;
        assert!(locks.ping().await.unwrap_err().is_transient());
        store.pause(false);
        locks.ping().await.unwrap();
        drop(locks.lock("k").acquire().await.unwrap());
    });
}

#[test]
fn an_acquire_request_delayed_by_an_outage_does_not_block_later_attempts() {
    with_slow_store(async |locks, store| {
        store.pause(true);
        let waits = start(locks.lock("waits").ttl(ms(5_000)).wait(ms(10_000)));
        start(locks.lock("fails").ttl(ms(5_000)))
            .await
            .unwrap()
            .unwrap_err();
        sleep(ms(8_000)).await;
        store.pause(false);
        waits.await.unwrap().unwrap();
        sleep(ms(100)).await;
        assert!(
            store
                .take_requests()
                .iter()
                .all(|(method, _)| *method != "wait")
        );
        start(locks.lock("fails")).await.unwrap().unwrap();
    });
}

#[test]
fn overload_does_not_reduce_throughput_or_lose_locks() {
    with_slow_store(async |locks, _| {
        let (held, mut calls) = (
            locks.lock("held").ttl(ms(1_500)).acquire().await.unwrap(),
            Vec::new(),
        );
        for key in 0..1_800 {
            calls.push(start(locks.lock(key.to_string())));
            sleep(ms(10)).await;
        }
        let ended: Vec<_> = calls.into_iter().filter(JoinHandle::is_finished).collect();
        let (done, failed): (Vec<_>, Vec<_>) = join_all(ended)
            .await
            .into_iter()
            .map(Result::unwrap)
            .partition(Result::is_ok);
        assert!(
            held.lease().is_held() && done.len() > 840,
            "{} of 900",
            done.len()
        );
        assert!(
            !failed.is_empty()
                && failed
                    .into_iter()
                    .all(|failed| failed.unwrap_err().to_string().contains("overloaded"))
        );
    });
}

#[test]
fn queued_releases_are_sent_before_new_acquisitions() {
    with_slow_store(async |locks, store| {
        let lock = |key: u32| locks.lock(key.to_string()).wait(ms(60_000));
        drop(join_all((0..100).map(|key| lock(key).acquire())).await);
        sleep(ms(1)).await;
        store.take_requests();
        let _guards = join_all((100..200).map(|key| lock(key).acquire())).await;
        let releases = store
            .take_requests()
            .iter()
            .take(100)
            .filter(|(method, _)| *method == "release")
            .count();
        assert!(releases > 80, "{releases} of 100");
    });
}

#[test]
fn unpolled_calls_do_not_use_up_the_limit_on_requests_in_flight() {
    with_slow_store(async |locks, store| {
        let mut unpolled: Vec<_> = (0..3 * MAX_IN_FLIGHT)
            .map(|key| Box::pin(locks.lock(key.to_string()).acquire()))
            .collect();
        assert!(
            unpolled
                .iter_mut()
                .all(|call| call.now_or_never().is_none())
        );
        assert_eq!(store.take_requests().len(), MAX_IN_FLIGHT);

        let begin = tokio::time::Instant::now();
        start(locks.lock("k")).await.unwrap().unwrap();
        assert!(
            begin.elapsed() < ms(1_000),
            "it waited for a command timeout"
        );
    });
}

#[test]
fn a_nested_calls_result_is_saved_after_an_outage_ends() {
    with_slow_store(async |locks, store| {
        let pay = || locks.lock("k").idempotent(ms(600_000)).name("work");
        let nested = pay().run(take_down(&locks, &store).map(Ok::<(), LockError>));
        locks.lock("k").run(nested).await.unwrap();
        // The outer lease expires during the outage.
        sleep(ms(35_000)).await;
        store.pause(false);
        sleep(ms(5_000)).await;
        pay().run(hang()).await.unwrap();
    });
}

/// Virtual time doesn't advance while a task spins, so this test counts polls instead.
#[test]
fn waiters_in_the_same_task_do_not_wake_each_other() {
    with_slow_store(async |locks, _| {
        let lock = |key: u32| locks.lock(key.to_string());
        let _held = join_all((0..20).map(|key| lock(key).acquire())).await;
        let (mut waiters, mut polls) = (
            join_all((0..20).map(|key| lock(key).wait(ms(2_000)).acquire())),
            0,
        );
        let counted = std::future::poll_fn(|cx| {
            polls += 1;
            assert!(polls < 1_000);
            waiters.poll_unpin(cx)
        });
        assert!(
            counted
                .await
                .into_iter()
                .all(|outcome| outcome.unwrap_err().is_busy())
        );
    });
}

#[test]
fn a_result_whose_save_is_delayed_by_an_outage_is_returned_to_a_retry_in_another_process() {
    with_slow_store(async |locks, store| {
        let other = LockManager::builder()
            .store(store.clone())
            .build()
            .await
            .unwrap();
        let pay = |locks: &LockManager| {
            locks
                .lock("k")
                .wait(ms(60_000))
                .idempotent(ms(600_000))
                .name("work")
        };
        pay(&locks)
            .run(take_down(&locks, &store).map(Ok::<(), LockError>))
            .await
            .unwrap();
        take_down(&other, &store).await;
        let retry = here().spawn(pay(&other).run(async { Err::<(), _>(LockError::NotInstalled) }));
        sleep(ms(35_000)).await;
        store.pause(false);
        retry.await.unwrap().expect("the function ran again");
    });
}

#[cfg(feature = "idempotent")]
fn save_result(locks: &LockManager) -> impl Future<Output = Result<(), LockError>> {
    locks
        .lock("k")
        .ttl(ms(3_000))
        .idempotent(ms(3_600_000))
        .name("work")
        .run(work(ms(10)))
}

#[cfg(feature = "idempotent")]
#[test]
fn the_watchdog_renews_a_lease_until_its_result_is_saved() {
    with_slow_store(async |locks, store| {
        // Drop every request that saves a result. After each failed save, the call sends its own
        // renewal with a short timeout. Drop those renewals too, so that only the watchdog's
        // renewals reach the store.
        store.lose_all(|method, lock| {
            lock.save.is_some() || method == "renew" && lock.timeout <= ms(1_000)
        });
        save_result(&locks).await.unwrap();
        let other = LockManager::builder().store(store).build().await.unwrap();
        for _ in 0..20 {
            sleep(ms(500)).await;
            assert!(
                save_result(&other)
                    .await
                    .is_err_and(|error| error.is_busy()),
                "free at {:?}",
                age()
            );
        }
    });
}

#[cfg(feature = "idempotent")]
#[test]
fn release_retries_eventually_stop_once_the_result_is_saved() {
    with_slow_store(async |locks, store| {
        store.lose_all(|method, _| method == "release");
        save_result(&locks).await.unwrap();
        sleep(ms(60_000)).await;
        store.take_requests();
        sleep(ms(60_000)).await;
        assert_eq!(store.take_requests(), []);
    });
}

#[test]
fn an_extension_is_not_sent_to_a_store_that_is_down() {
    with_slow_store(async |locks, store| {
        // The slow store can't suspend a lock, but any well-formed ticket will do.
        let issuer = LockManager::builder()
            .store(TestStore::new())
            .build()
            .await
            .unwrap();
        let guard = issuer.lock("k").acquire().await.unwrap();
        let ticket = guard.suspend(ms(600_000)).await.unwrap();
        take_down(&locks, &store).await;

        let extension = locks.extend("k", &ticket, ms(600_000));
        let error = extension.now_or_never().unwrap().unwrap_err();
        assert!(error.to_string().contains("the store is down"), "{error}");
    });
}
