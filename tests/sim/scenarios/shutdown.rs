//! Tests what a shutdown waits for, how long it waits, and who can still acquire locks during it.

use futures_util::future::join_all;
use tokio::time::sleep;

use super::*;
use crate::sim::here;
use crate::{LockRequest, OnLost};

/// Starts a shutdown at 100 ms, and returns the time at which it finished.
async fn shut_down(locks: &LockManager, deadline: Duration) -> Duration {
    sleep(ms(100)).await;
    locks.shutdown(deadline).await;
    age()
}

#[test]
fn shutdown_returns_when_the_last_function_finishes() {
    scenario(async |locks, _| {
        let (outcome, ended) = tokio::join!(
            locks.lock("k").run(work(ms(3_000))),
            shut_down(&locks, ms(10_000))
        );
        assert_eq!((outcome.is_ok(), ended), (true, ms(3_000)));
    });
}

#[test]
fn shutdown_stops_functions_at_the_deadline() {
    scenario(async |locks, store| {
        let ended = tokio::join!(
            loss(locks.lock("k").run(hang())),
            shut_down(&locks, ms(10_000))
        );
        assert_eq!(ended, ((LostReason::Shutdown, ms(10_100)), ms(10_100)));
        assert!(!store.lose("k"), "the lock is left");
    });
}

#[test]
fn shutdown_releases_a_lock_whose_acquisition_was_in_flight() {
    scenario(async |locks, store| {
        store.delay(ms(300));
        let (call, guard, ended) = tokio::join!(
            locks.lock("a").run(hang()),
            locks.lock("b").acquire(),
            shut_down(&locks, ms(0))
        );
        assert!(matches!(
            (call, guard),
            (Err(LockError::ShuttingDown), Err(LockError::ShuttingDown))
        ));
        assert_eq!(ended, ms(600), "one request to acquire, and one to release");
        assert!(!store.lose("a") && !store.lose("b"), "a lock is left");
    });
}

#[test]
fn an_outage_delays_shutdown_by_two_seconds() {
    scenario(async |locks, store| {
        let _guard = locks.lock("k").acquire().await.unwrap();
        store.fail(u32::MAX);
        assert_eq!(shut_down(&locks, ms(5_000)).await, ms(7_100));
    });
}

/// Works for one second, and then for another second under an additional lock.
async fn job(locks: &LockManager, key: &str) -> Result<(), LockError> {
    work(ms(1_000)).await?;
    locks.lock(key).run(work(ms(1_000))).await
}

#[test]
fn holders_can_acquire_more_locks_during_shutdown() {
    scenario(async |locks, _| {
        let function = locks.lock("function").run(job(&locks, "a"));
        let leader = locks.lock("leader").lead(|_| job(&locks, "b"));
        let (function, leader, new, ended) = tokio::join!(
            function,
            leader,
            job(&locks, "c"),
            shut_down(&locks, ms(10_000))
        );
        assert!(
            matches!((&function, &leader), (Ok(()), Ok(Some(Ok(()))))),
            "{function:?} {leader:?}"
        );
        assert!(matches!(new, Err(LockError::ShuttingDown)), "{new:?}");
        assert_eq!(ended, ms(2_000));
    });
}

/// The task is only allowed to do this if it acquired the guard before the shutdown began.
#[test]
fn a_task_that_holds_a_guard_can_acquire_more_locks_during_shutdown() {
    scenario(async |locks, _| {
        let task = async |locks: LockManager, key: &'static str| {
            let first = locks.lock(format!("{key}:first")).acquire().await.unwrap();
            let second = locks.lock(key).acquire().await.unwrap();
            drop(first);
            work(ms(1_000)).await.unwrap();
            let later = locks.lock(format!("{key}:later")).acquire().await.unwrap();
            assert!(matches!(locks.ping().await, Err(LockError::ShuttingDown)));
            let spawned = here().spawn(locks.lock("spawned").acquire()).await.unwrap();
            assert!(
                matches!(spawned, Err(LockError::ShuttingDown)),
                "{spawned:?}"
            );
            drop(second);
            assert!(matches!(
                locks.lock("last").acquire().await,
                Err(LockError::ShuttingDown)
            ));
            drop(later);
        };
        let spawned = here().spawn(task(locks.clone(), "task"));
        let (spawned, (), ended) = tokio::join!(
            spawned,
            task(locks.clone(), "main"),
            shut_down(&locks, ms(10_000))
        );
        assert_eq!((spawned.is_ok(), ended), (true, ms(1_000)));
    });
}

/// Returns three requests that each wait for the `busy` lock in a different way.
fn patient(locks: &LockManager) -> [LockRequest; 3] {
    let wait = ms(60_000);
    [
        locks.lock("busy").wait(wait),
        locks.lock("busy").retry(u32::MAX),
        locks.lock_all(["a", "busy"]).wait(wait),
    ]
}

#[test]
fn nested_calls_keep_waiting_during_shutdown() {
    for way in 0..3 {
        scenario(async |locks, store| {
            let other = manager(&store).await;
            let busy = here().spawn(other.lock("busy").run(work(ms(3_000))));
            sleep(ms(1)).await;
            let nested = patient(&locks)
                .into_iter()
                .nth(way)
                .unwrap()
                .run(work(ms(0)));
            let (outcome, ended) =
                tokio::join!(locks.lock("k").run(nested), shut_down(&locks, ms(20_000)));
            assert!(
                outcome.is_ok() && busy.is_finished() && ended < ms(20_000),
                "{way}: {outcome:?} at {ended:?}"
            );
        });
    }
}

#[test]
fn lock_holders_stop_waiting_for_other_locks_at_the_shutdown_deadline() {
    scenario(async |locks, store| {
        let _busy = manager(&store).await.lock("busy").acquire().await.unwrap();
        let refused = async |request: LockRequest| {
            assert!(matches!(
                request.run(hang()).await,
                Err(LockError::ShuttingDown)
            ));
            assert_eq!(age(), ms(10_100));
        };
        let function = locks.lock("function").on_lost(OnLost::Finish).run(async {
            join_all(patient(&locks).map(refused)).await;
            Ok::<_, LockError>(())
        });
        let guard = async {
            let _guard = locks.lock("guard").acquire().await.unwrap();
            join_all(patient(&locks).map(refused)).await;
            refused(locks.lock("free")).await;
        };
        tokio::join!(function, guard, shut_down(&locks, ms(10_000)))
            .0
            .unwrap();
    });
}

#[test]
fn a_lock_holder_cannot_become_a_leader_during_shutdown() {
    scenario(async |locks, store| {
        let _busy = manager(&store).await.lock("busy").acquire().await.unwrap();
        let function = locks.lock("k").run(async {
            let waiting = locks.lock("busy").lead(|_| hang()).await?;
            let new = locks.lock("free").lead(|_| hang()).await?;
            Ok::<_, LockError>(waiting.or(new))
        });
        let (outcome, ended) = tokio::join!(function, shut_down(&locks, ms(10_000)));
        assert_eq!((outcome.unwrap().is_none(), ended), (true, ms(100)));
    });
}

#[test]
fn a_sleep_can_exceed_the_maximum_timer_duration() {
    run(0, async || {
        let time = crate::base::clock::MAX_TIMER * 5 / 2;
        let process = async {
            let locks = manager(&TestStore::new()).await;
            locks.sleep(time).await.unwrap();
        };
        Process::new(0, 0.0)
            .enter(APPLICATION, || beside(process))
            .await;
        assert_eq!(age().as_secs(), time.as_secs());
    });
}
