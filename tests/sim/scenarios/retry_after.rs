//! Tests the `retry_after` delays that errors recommend to clients.

use tokio::time::sleep;

use super::slow_store::with_slow_store;
use super::*;

/// Tries each lock manager in turn until one acquires the lock. After each error, sleeps for the
/// error's `retry_after`. Returns those delays in seconds.
async fn pauses_until_granted(replicas: &[LockManager]) -> Vec<u64> {
    let mut pauses = Vec::new();
    for locks in replicas.iter().cycle() {
        let Err(error) = locks.lock("k").run(work(ms(0))).await else {
            break;
        };
        let pause = error.retry_after().unwrap();
        pauses.push(pause.as_secs());
        sleep(pause).await;
    }
    pauses
}

#[test]
fn retry_after_grows_during_an_outage_and_resets_afterwards() {
    with_slow_store(async |locks, store| {
        let replicas = [locks];
        for _outage in 0..2 {
            store.pause(true);
            let recovery = async {
                sleep(ms(45_000)).await;
                store.pause(false);
            };
            let (pauses, ()) = tokio::join!(pauses_until_granted(&replicas), recovery);

            assert!(pauses.is_sorted() && pauses.len() <= 8, "{pauses:?}");
            assert_eq!((pauses.first(), pauses.last()), (Some(&1), Some(&10)));
        }
    });
}

#[test]
fn retry_after_grows_even_if_pings_succeed() {
    scenario(async |locks, store| {
        let replicas = [locks];
        store.fail(u32::MAX);
        let recovery = async {
            sleep(ms(30_000)).await;
            store.fail(0);
        };
        let (pauses, ()) = tokio::join!(pauses_until_granted(&replicas), recovery);
        assert!(pauses[0] == 1 && pauses.len() <= 8, "{pauses:?}");

        store.fail(1);
        assert_eq!(pauses_until_granted(&replicas).await, [1]);
    });
}

#[test]
fn a_client_needs_at_most_eight_retries_for_a_lock_held_for_thirty_seconds() {
    for is_renewed in [false, true] {
        scenario(async |holder, store| {
            let replicas = [manager(&store).await, manager(&store).await];
            let guard = holder.lock("k").watchdog(is_renewed).acquire().await;
            let hold = async {
                sleep(ms(30_000)).await;
                drop(guard);
            };
            let (pauses, ()) = tokio::join!(pauses_until_granted(&replicas), hold);

            assert!(pauses[0] == 1 && pauses.len() <= 8, "{pauses:?}");
            assert_eq!(pauses.iter().max(), Some(&10));
        });
    }
}

#[test]
fn retry_after_stays_at_one_second_if_the_lock_is_held_often_but_briefly() {
    scenario(async |holder, store| {
        let other = manager(&store).await;
        for _ in 0..100 {
            let guard = holder.lock("k").acquire().await.unwrap();
            sleep(ms(300)).await;

            let busy = other.lock("k").acquire().await.unwrap_err();
            assert_eq!(busy.retry_after(), Some(ms(1_000)));
            guard.release().await.unwrap();
        }
    });
}

#[test]
fn retry_after_is_one_second_for_a_new_holder_regardless_of_its_ttl() {
    scenario(async |locks, _| {
        for ttl in [5_000, 600_000] {
            let key = ttl.to_string();
            let _guard = locks.lock(&key).ttl(ms(ttl)).acquire().await.unwrap();

            let busy = locks.lock(&key).acquire().await.unwrap_err();
            assert_eq!(busy.retry_after(), Some(ms(1_000)));
        }
    });
}

/// This mimics a Redis server that is out of memory. It fails new acquisitions, but still answers a
/// standby's polls for a busy key.
#[test]
fn retry_after_grows_even_if_only_some_requests_fail() {
    scenario(async |locks, store| {
        let _leader = locks.lock("leader").acquire().await.unwrap();
        let mut pause = Duration::ZERO;
        for _ in 0..8 {
            assert!(locks.lock("leader").acquire().await.unwrap_err().is_busy());

            store.fail(1);
            let error = locks.lock("k").run(work(ms(0))).await.unwrap_err();
            pause = error.retry_after().unwrap();
            sleep(pause).await;
        }
        assert_eq!(pause, ms(10_000));
    });
}
