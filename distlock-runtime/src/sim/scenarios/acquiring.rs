//! Timeouts and backoff.

use super::*;

#[test]
fn a_silent_store_costs_one_command_timeout() {
    for (ttl, timeout) in [(ms(30_000), ms(3_000)), (ms(900), ms(300))] {
        scenario(async |locks, store| {
            store.drop_replies(1);
            assert!(matches!(
                locks.lock("k").ttl(ttl).acquire().await,
                Err(LockError::Store { attempts: 1, .. })
            ));
            assert_eq!(age(), timeout);
        });
    }
}

#[test]
fn the_backoff_doubles_up_to_its_limit() {
    scenario(async |locks, _| {
        let _held = locks.lock("k").acquire().await.unwrap();
        assert!(matches!(
            locks.lock("k").retry(6).acquire().await,
            Err(LockError::Busy { attempts: 7, .. })
        ));
        let (pauses, most_jitter) = (ms(50 + 100 + 200 + 400 + 800 + 800), ms(6 * 50));
        assert!(
            pauses < age() && age() <= pauses + most_jitter,
            "{:?}",
            age()
        );
    });
}

#[test]
fn a_wait_ends_on_time_anywhere_in_the_queue() {
    scenario(async |locks, store| {
        let _held = manager(&store).await.lock("k").acquire().await.unwrap();
        let gives_up = async |wait| {
            (
                locks
                    .lock("k")
                    .wait(wait)
                    .acquire()
                    .await
                    .unwrap_err()
                    .is_busy(),
                age(),
            )
        };
        let ended = tokio::join!(
            gives_up(ms(5_100)),
            gives_up(ms(2_200)),
            gives_up(ms(7_300))
        );
        assert_eq!(
            ended,
            ((true, ms(5_100)), (true, ms(2_200)), (true, ms(7_300)))
        );
    });
}
