//! `min_hold`.

use futures_util::future::join_all;
use tokio::time::timeout;

use super::*;

#[test]
fn min_hold_outlasts_every_end_of_a_call() {
    scenario(async |locks, _| {
        let lock = || locks.lock("k").min_hold(ms(5_000));
        for end in ["return", "error", "drop", "guard"] {
            let begin = age();
            match end {
                "return" => lock().run(work(ms(100))).await.unwrap(),
                "error" => assert!(
                    lock()
                        .run(async { Err::<(), _>(LockError::NotInstalled) })
                        .await
                        .is_err()
                ),
                "drop" => assert!(timeout(ms(100), lock().run(hang())).await.is_err()),
                _ => lock().acquire().await.unwrap().release().await.unwrap(),
            }
            assert!(age() < begin + ms(200), "{end}: the call has waited");
            locks
                .lock("k")
                .wait(ms(60_000))
                .run(work(ms(0)))
                .await
                .unwrap();
            assert!(
                (begin + ms(5_000)..begin + ms(5_100)).contains(&age()),
                "{end}: from {begin:?} to {:?}",
                age()
            );
        }
    });
}

#[test]
fn permits_with_min_hold_limit_the_rate() {
    scenario(async |locks, store| {
        let other = manager(&store).await;
        let call = |number: usize| {
            let request = [&locks, &other][number % 2]
                .lock("k")
                .permits(10)
                .min_hold(ms(1_000))
                .wait(ms(60_000));
            request.run(async { Ok::<_, LockError>(age()) })
        };
        let mut starts: Vec<_> = join_all((0..60).map(call))
            .await
            .into_iter()
            .map(Result::unwrap)
            .collect();
        starts.sort();
        assert!(
            starts
                .windows(11)
                .all(|eleven| eleven[10] >= eleven[0] + ms(1_000)),
            "{starts:?}"
        );
        assert!(starts[59] < ms(5_500), "{starts:?}");
    });
}

#[test]
fn a_shutdown_waits_for_min_hold() {
    scenario(async |locks, _| {
        locks
            .lock("k")
            .min_hold(ms(60_000))
            .run(work(ms(0)))
            .await
            .unwrap();
        locks.shutdown(ms(600_000)).await;
        assert!((ms(60_000)..ms(61_000)).contains(&age()), "{:?}", age());
    });
}

#[test]
fn min_hold_is_refused_where_it_could_not_hold() {
    scenario(async |locks, _| {
        let lock = || locks.lock("k").min_hold(ms(5_000));
        for refused in [
            lock().ttl(ms(9_000)).run(hang()).await,
            lock().idempotent(ms(60_000)).run(hang()).await,
            locks.lock("k").run(lock().run(hang())).await,
        ] {
            assert!(
                matches!(
                    refused,
                    Err(LockError::InvalidOption {
                        option: "min_hold",
                        ..
                    })
                ),
                "{refused:?}"
            );
        }
    });
}
