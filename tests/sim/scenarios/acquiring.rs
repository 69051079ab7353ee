//! Tests the timeouts, the backoff and the error messages of calls that try to acquire a lock.

use super::*;

#[test]
fn acquire_fails_after_one_command_timeout_if_the_store_does_not_reply() {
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
fn a_dropped_acquisition_releases_its_lock() {
    scenario(async |locks, store| {
        // The store grants the lock, but the caller gives up without having seen the reply.
        store.drop_replies(1);
        let acquisition = Box::pin(locks.lock("k").acquire());
        assert!(tokio::time::timeout(ms(500), acquisition).await.is_err());

        tokio::time::sleep(ms(10)).await;
        assert!(!store.lose("k"), "the lock is still held");
    });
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
fn a_waiter_times_out_on_schedule_at_any_queue_position() {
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

#[test]
fn calls_with_a_short_wait_fail_promptly_once_an_outage_is_known() {
    slow_store::with_slow_store(async |locks, store| {
        store.pause(true);

        // Until then, each request has the whole command timeout, and the first call sends two.
        for limit in [6_000, 3_100, 300, 300] {
            let start = age();
            let call = locks.lock("k").wait(ms(200)).run(work(ms(0)));
            assert!(call.await.unwrap_err().is_transient());

            let took = age().saturating_sub(start);
            assert!(took <= ms(limit), "{took:?}");
        }
    });
}

#[test]
fn busy_error_suggests_the_wait_option_unless_the_caller_chose_not_to_wait() {
    scenario(async |locks, _| {
        let _guard = locks.lock("k").acquire().await.unwrap();
        let lock = || locks.lock("k");
        for (request, advice) in [
            (lock(), Some("set `wait`")),
            (lock().retry(3), Some("replace `retry` with `wait`")),
            (lock().retry(3).wait(ms(5_000)), Some("remove `retry`")),
            (lock().min_hold(ms(100)).permits(2), Some("set `wait`")),
            (lock().min_hold(ms(100)), None),
            (lock().retry(0), None),
            (lock().wait(ms(0)), None),
            (lock().wait(ms(100)), None),
            (lock().retry(30).wait(ms(100)), None),
        ] {
            let text = request.acquire().await.unwrap_err().to_string();
            assert_eq!(text.contains("`wait`"), advice.is_some(), "{text}");
            assert!(text.ends_with(advice.unwrap_or_default()), "{text}");
            assert!(text.contains("(the same name as this process)"), "{text}");
        }
    });
}

#[test]
fn busy_error_does_not_blame_this_process_if_an_earlier_holder_has_the_same_name() {
    scenario(async |predecessor, store| {
        let _guard = predecessor.lock("k").acquire().await.unwrap();
        tokio::time::sleep(ms(5_000)).await;

        let error = manager(&store).await.lock("k").acquire().await.unwrap_err();
        assert!(!error.to_string().contains("the same name"), "{error}");
    });
}
