//! What a shutdown waits for, and for how long.

use tokio::time::sleep;

use super::*;

/// Begins a shutdown at 100 ms. Returns when it ended.
async fn shut_down(locks: &LockManager, deadline: Duration) -> Duration {
    sleep(ms(100)).await;
    locks.shutdown(deadline).await;
    age()
}

#[test]
fn it_ends_with_the_last_function() {
    scenario(async |locks, _| {
        let (outcome, ended) = tokio::join!(locks.lock("k").run(work(ms(3_000))), shut_down(&locks, ms(10_000)));
        assert_eq!((outcome.is_ok(), ended), (true, ms(3_000)));
    });
}

#[test]
fn it_stops_functions_at_the_deadline() {
    scenario(async |locks, store| {
        let ended = tokio::join!(loss(locks.lock("k").run(hang())), shut_down(&locks, ms(10_000)));
        assert_eq!(ended, ((LostReason::Shutdown, ms(10_100)), ms(10_100)));
        assert!(!store.lose("k"), "the lock is left");
    });
}

#[test]
fn an_acquisition_in_flight_is_undone() {
    scenario(async |locks, store| {
        store.delay(ms(300));
        let (call, guard, ended) =
            tokio::join!(locks.lock("a").run(hang()), locks.lock("b").acquire(), shut_down(&locks, ms(0)));
        assert!(matches!((call, guard), (Err(LockError::ShuttingDown), Err(LockError::ShuttingDown))));
        assert_eq!(ended, ms(600), "one request to acquire, and one to release");
        assert!(!store.lose("a") && !store.lose("b"), "a lock is left");
    });
}

#[test]
fn an_outage_adds_two_seconds() {
    scenario(async |locks, store| {
        let _guard = locks.lock("k").acquire().await.unwrap();
        store.fail(u32::MAX);
        assert_eq!(shut_down(&locks, ms(5_000)).await, ms(7_100));
    });
}
