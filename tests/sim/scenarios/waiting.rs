//! Tests which errors waiters receive, and what may delay them.

use futures_util::future::join_all;
use tokio::time::{sleep, timeout};

use super::*;
use crate::Mode;

#[test]
fn local_waiters_time_out_with_a_store_error_during_an_outage() {
    // Without replies, the first call waits for two requests to time out. The second call doesn't learn
    // anything from the first, and sends its own request when its `wait` is over.
    for (fault, first, second) in [
        (TestStore::fail as fn(&TestStore, u32), 3_300, 2_300),
        (TestStore::drop_replies, 6_000, 5_300),
    ] {
        scenario(async |locks, store| {
            fault(&store, u32::MAX);
            let fails = async |wait| {
                (
                    matches!(
                        locks.lock("k").wait(wait).acquire().await,
                        Err(LockError::Store { .. })
                    ),
                    age(),
                )
            };
            assert_eq!(
                tokio::join!(fails(ms(3_300)), fails(ms(2_300))),
                ((true, ms(first)), (true, ms(second)))
            );
        });
    }
}

/// The holder loses its lock but keeps its guard, so the waiters move to a new in-process queue. For
/// some values of `wait`, they do so just before their deadline.
#[test]
fn a_waiter_that_moves_to_a_new_queue_near_its_deadline_does_not_blame_the_store() {
    for wait in (2_000..3_500).step_by(10).map(ms) {
        scenario(async |locks, store| {
            let holder = locks.lock("k").wait(wait).max_hold(ms(500));
            let _lost = holder.acquire().await.unwrap();
            store.delay(ms(20));

            let outcomes = join_all((0..2).map(|_| locks.lock("k").wait(wait).acquire())).await;
            for outcome in outcomes {
                let is_expected = matches!(outcome, Ok(_) | Err(LockError::Busy { .. }));
                assert!(is_expected, "{wait:?}: {outcome:?}");
            }
        });
    }
}

/// By the time each waiter reaches the front of the in-process queue, its deadline is too close for
/// a request to complete.
#[test]
fn a_waiter_fails_with_busy_and_not_a_store_error_if_its_deadline_passes_mid_request() {
    scenario(async |locks, store| {
        let _held = manager(&store).await.lock("k").acquire().await.unwrap();
        store.delay(ms(20));
        let outcomes =
            join_all((0..20).map(|index| locks.lock("k").wait(ms(2_000 + 10 * index)).acquire()))
                .await;
        assert!(
            outcomes
                .iter()
                .all(|outcome| matches!(outcome, Err(LockError::Busy { .. }))),
            "{outcomes:?}"
        );
    });
}

#[test]
fn the_guard_of_a_lost_lock_does_not_block_other_callers() {
    scenario(async |locks, store| {
        let _kept = locks
            .lock("k")
            .ttl(ms(300))
            .watchdog(false)
            .wait(ms(1_000))
            .acquire()
            .await
            .unwrap();
        sleep(ms(1_500)).await;
        let theirs = manager(&store).await.lock("k").acquire().await.unwrap();
        assert!(
            locks
                .lock("k")
                .wait(ms(200))
                .acquire()
                .await
                .unwrap_err()
                .is_busy()
        );
        theirs.release().await.unwrap();
        drop(locks.lock("k").wait(ms(2_000)).acquire().await.unwrap());
    });
}

#[test]
fn a_cancelled_waiter_does_not_delay_callers_waiting_in_other_lock_modes() {
    scenario(async |locks, store| {
        let (other, request) = (manager(&store).await, || locks.lock("k").wait(ms(60_000)));
        let ended = tokio::join!(
            other.lock("k").run(work(ms(200))),
            timeout(ms(100), request().permits(2).acquire()),
            request().mode(Mode::Read).run(work(ms(10))),
            request().run(work(ms(10))),
        );
        assert!(matches!(ended, (Ok(()), Err(_), Ok(()), Ok(()))));
        assert_eq!(age(), ms(220));
    });
}

#[test]
fn a_local_handover_sends_no_requests() {
    scenario(async |locks, store| {
        store.delay(ms(10));
        let call = || locks.lock("k").wait(ms(60_000)).run(work(ms(1)));
        tokio::try_join!(call(), call(), call()).unwrap();
        assert_eq!(age(), ms(10 + 3 + 10));
    });
}
