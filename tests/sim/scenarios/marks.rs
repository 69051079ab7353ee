//! Tests at-most-once calls on a slow store. They must keep their locks just as other calls do, and
//! must delete their in-progress markers in time.
//!
//! The marker, which the code calls a *mark*, records in the store that an attempt has started. It
//! contains a deadline, after which other calls assume that the attempt has stopped.

use futures_util::future::join_all;
use tokio::time::sleep;

use super::slow_store::{SlowStore, with_slow_store};
use super::*;
use crate::Lease;
use crate::store::{Lock, Save, Store};

async fn pay(locks: &LockManager, key: String, time: Duration) -> Result<(), LockError> {
    let request = locks.lock(key).ttl(ms(5_000)).wait(ms(60_000));
    request
        .idempotent(ms(3_600_000))
        .name("work")
        .at_most_once()
        .run(work(time))
        .await
}

fn count(store: &SlowStore, method: &str) -> usize {
    store
        .take_requests()
        .iter()
        .filter(|(sent, _)| *sent == method)
        .count()
}

async fn has_mark(locks: &LockManager, key: &str) -> bool {
    let key = format!("{key}%distlock.mark");
    locks
        .store()
        .result(Lock::new(&key, "", ms(0)))
        .await
        .unwrap()
        .is_some()
}

/// Renewals must not rewrite every call's at-most-once marker. With this many calls, the store
/// would need longer than one ttl to process those writes.
#[test]
#[ignore = "needs much CPU time"]
fn many_long_calls_keep_their_locks() {
    with_slow_store(async |locks, store| {
        let calls = (0..200).map(|order| pay(&locks, format!("k{order}"), ms(15_000)));
        for paid in join_all(calls).await {
            paid.unwrap();
        }
        locks.shutdown(ms(60_000)).await;
        assert_eq!(
            count(&store, "replace_result"),
            2 * 200,
            "one write and one deletion each"
        );
        assert!(!has_mark(&locks, "k199").await);
    });
}

#[test]
#[ignore = "needs much CPU time"]
fn no_lock_is_lost_during_a_burst_of_calls() {
    with_slow_store(async |locks, _| {
        let long = pay(&locks, "long".to_owned(), ms(30_000));
        let burst = join_all((0..500).map(|order| pay(&locks, format!("k{order}"), ms(50))));
        let (long, burst) = tokio::join!(long, burst);
        long.unwrap();
        for paid in burst {
            paid.unwrap();
        }
    });
}

#[test]
fn no_lock_is_lost_on_a_high_latency_link() {
    with_slow_store(async |locks, store| {
        store.delay(ms(1_200));
        pay(&locks, "k".to_owned(), ms(200_000)).await.unwrap();
    });
}

#[test]
#[ignore = "needs much CPU time"]
fn an_hour_long_call_rewrites_its_at_most_once_marker_only_a_few_times() {
    with_slow_store(async |locks, store| {
        pay(&locks, "k".to_owned(), ms(3_600_000)).await.unwrap();
        sleep(ms(1_000)).await;
        assert_eq!(count(&store, "replace_result"), 9);
    });
}

/// A call must stop before the deadline in its at-most-once marker. If the call kept running past
/// that deadline, the next lock holder would wrongly assume that the call had finished.
#[test]
fn an_at_most_once_call_stops_if_it_cannot_extend_its_deadline() {
    with_slow_store(async |locks, store| {
        let begin = age();
        let refuse_marks = async {
            sleep(ms(1_000)).await;
            store.lose_all(|method, _| method == "replace_result");
        };
        let (lost, ()) = tokio::join!(loss(pay(&locks, "k".to_owned(), ms(600_000))), refuse_marks);
        assert_eq!(lost.0, LostReason::Expired);
        assert!(
            (ms(50_000)..ms(60_000)).contains(&lost.1.saturating_sub(begin)),
            "{lost:?}"
        );
    });
}

/// Each write of the at-most-once marker times out after a second. The elapsed time shows that the
/// retries used the call's backoff.
#[test]
fn failed_writes_of_the_at_most_once_marker_are_retried_with_the_configured_backoff() {
    with_slow_store(async |locks, store| {
        store.lose_all(|method, _| method == "replace_result");
        let backoff = crate::Backoff::new(ms(8_000), ms(8_000)).unwrap();
        let request = locks.lock("k").ttl(ms(3_000)).retry(2).backoff(backoff);
        let call = request
            .idempotent(ms(3_600_000))
            .name("work")
            .at_most_once();

        call.run(hang()).await.unwrap_err();
        assert!(age() >= ms(3 * 1_000 + 2 * 4_000), "{:?}", age());
    });
}

/// While the function runs, the store's latency rises above the call's request timeout, which is a
/// third of the ttl.
#[test]
fn background_cleanup_does_not_keep_retrying_on_a_slow_store() {
    with_slow_store(async |locks, store| {
        let request = locks
            .lock("k")
            .ttl(ms(5_000))
            .idempotent(ms(3_600_000))
            .name("work");
        let slow_down = async {
            store.delay(ms(2_000));
            Ok::<_, LockError>(())
        };
        request.at_most_once().run(slow_down).await.unwrap();

        sleep(ms(30_000)).await;
        store.take_requests();
        sleep(ms(30_000)).await;
        assert_eq!(store.take_requests(), []);

        store.delay(ms(0));
        assert!(!has_mark(&locks, "k").await);
    });
}

/// The function runs past the initial deadline in its at-most-once marker, while the store's
/// latency is above the call's request timeout.
#[test]
fn an_at_most_once_call_extends_its_deadline_even_on_a_slow_store() {
    with_slow_store(async |locks, store| {
        let request = locks
            .lock("k")
            .ttl(ms(7_000))
            .idempotent(ms(3_600_000))
            .name("work");
        let slow_down = async {
            store.delay(ms(2_400));
            work(ms(90_000)).await
        };
        request.at_most_once().run(slow_down).await.unwrap();
    });
}

/// Deleting the at-most-once marker can't be left to a background task, because the process may
/// exit as soon as the call has returned.
#[test]
fn an_at_most_once_call_deletes_its_marker_before_it_returns() {
    with_slow_store(async |locks, store| {
        let pay = async |key: &str, retains_lock: bool| {
            let mut retentions = Vec::new();
            let body = async {
                if retains_lock {
                    retentions.push(Lease::current().unwrap().retain());
                }
                Ok::<_, LockError>(())
            };

            let call = locks
                .lock(key)
                .idempotent(ms(3_600_000))
                .name("work")
                .at_most_once();
            let paid = call.run(body).await;
            assert!(!store.has_result(&format!("{key}%distlock.mark")), "{key}");
            paid
        };

        pay("plain", false).await.unwrap();
        pay("retained", true).await.unwrap();
        let nested = pay("nested", false);
        locks.lock("nested").run(nested).await.unwrap();
    });
}

/// A dropped call must record the end of its attempt before it releases the lock. Otherwise the
/// next holder would see an attempt that appears to be still running.
#[test]
fn a_dropped_call_updates_its_at_most_once_marker_before_releasing_the_lock() {
    with_slow_store(async |locks, store| {
        let call = pay(&locks, "k".to_owned(), ms(1_000));
        tokio::time::timeout(ms(100), call).await.unwrap_err();
        store.take_requests();

        sleep(ms(100)).await;
        let requests = store.take_requests();
        let methods: Vec<_> = requests.iter().map(|(method, _)| *method).collect();
        assert_eq!(methods, ["result", "replace_result", "release"]);
    });
}

#[test]
fn a_shutdown_waits_for_marker_cleanup_after_a_transaction_saves_the_result() {
    scenario(async |locks, store| {
        // Simulate a PostgreSQL transaction that saves the result, but can't delete the
        // at-most-once marker.
        let commit = async {
            let lease = Lease::current().unwrap();
            let mut lock = Lock::new("k", lease.token(), ms(30_000));
            lock.save = Some(Save {
                result: "7",
                keep: ms(3_600_000),
                late: false,
            });
            store.renew(&[lock], &|_, _| ()).await;
            lease.set_saved_in_transaction(true);
            Ok::<_, LockError>(7)
        };
        let call = locks
            .lock("k")
            .idempotent(ms(3_600_000))
            .name("work")
            .at_most_once();
        call.run(commit).await.unwrap();

        store.delay(ms(100));
        locks.shutdown(ms(60_000)).await;
        store.delay(ms(0));
        assert!(!has_mark(&locks, "k").await);
    });
}

/// A call that was granted its lock in the queue reads the mark with a separate request.
#[test]
fn a_function_keeps_its_lock_after_its_call_has_read_the_mark() {
    scenario(async |locks, store| {
        let holder = manager(&store).await.lock("k").acquire().await.unwrap();
        let release = async {
            sleep(ms(100)).await;
            holder.release().await.unwrap();
        };

        let request = locks.lock("k").ttl(ms(3_000)).wait(ms(1_000));
        let request = request.idempotent(ms(60_000)).name("work");
        let (outcome, ()) = tokio::join!(request.run(work(ms(20_000))), release);
        outcome.unwrap();
    });
}
