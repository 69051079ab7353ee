//! Tests how a process behaves when many of its calls wait for the same key.

use std::collections::BTreeSet;

use futures_util::FutureExt;
use tokio::time::{sleep, timeout};

use super::slow_store::{SlowStore, with_slow_store};
use super::*;
use crate::sim::here;

/// Starts 200 calls that wait for `k`.
async fn crowd(locks: &LockManager) {
    for _ in 0..200 {
        here().spawn(
            locks
                .lock("k")
                .wait(ms(60_000))
                .idempotent(ms(60_000))
                .name("work")
                .run(work(ms(0))),
        );
        sleep(ms(5)).await;
    }
}

/// Measures the load for five seconds. Returns the number of entries in the store's queue, and the
/// total number of requests.
async fn load(store: &SlowStore) -> (usize, usize) {
    sleep(ms(3_000)).await;
    store.take_requests();
    sleep(ms(5_000)).await;
    let requests = store.take_requests();
    (
        requests
            .iter()
            .filter(|(method, _)| *method == "wait")
            .collect::<BTreeSet<_>>()
            .len(),
        requests.len(),
    )
}

#[test]
fn waiters_in_one_process_still_share_one_queue_entry_after_the_process_stalls() {
    for stall in [Process::freeze, Process::block] {
        with_slow_store(async |locks, store| {
            let _held = locks.lock("k").acquire().await.unwrap();
            crowd(&locks).await;
            stall(&here(), ms(2_000));
            assert!(matches!(load(&store).await, (1, ..25)));
        });
    }
}

#[test]
fn only_one_other_waiter_joins_the_store_queue_if_the_first_waiter_is_no_longer_polled() {
    with_slow_store(async |locks, store| {
        let _held = locks.lock("k").acquire().await.unwrap();
        let mut unpolled = Box::pin(locks.lock("k").wait(ms(60_000)).acquire());
        timeout(ms(100), &mut unpolled).await.unwrap_err();
        crowd(&locks).await;
        assert!(matches!(load(&store).await, (1, ..25)));
    });
}

#[test]
fn max_waiters_rejects_only_calls_that_would_wait() {
    scenario(async |_, store| {
        let locks = LockManager::builder()
            .store(store)
            .max_waiters(2)
            .build()
            .await
            .unwrap();
        let lock = |key| Box::pin(locks.lock(key).wait(ms(60_000)).acquire());
        let (held, _other) = (
            lock("k").await.unwrap(),
            locks.lock("other").acquire().await.unwrap(),
        );
        let (mut first, mut second) = (lock("k"), lock("k"));
        assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
        for key in ["k", "other"] {
            let error = lock(key).now_or_never().unwrap().unwrap_err();
            assert!(
                matches!(error, LockError::Overloaded { max_waiters: 2, .. })
                    && error.is_transient(),
                "{error}"
            );
        }
        drop((lock("free").await.unwrap(), held));
        let _next = first.await.unwrap();
        assert!(
            lock("k").now_or_never().is_none(),
            "a holder still counts as a waiter"
        );
    });
}
