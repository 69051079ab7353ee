//! Tests for the `min_hold` option.

use futures_util::future::join_all;
use tokio::time::timeout;

use super::*;

#[test]
fn min_hold_applies_no_matter_how_the_call_exits() {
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
fn a_semaphore_with_min_hold_acts_as_a_rate_limiter() {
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
fn a_shutdown_neither_waits_for_min_hold_nor_cuts_it_short() {
    // The three cases are a function that finishes before the shutdown, one that finishes during
    // the shutdown, and one that is stopped at the shutdown's deadline.
    for (work_millis, end_of_shutdown) in [(0, 1_000), (1_500, 1_500), (60_000, 3_000)] {
        for permits in [None, Some(1)] {
            scenario(async |locks, store| {
                let lock = |locks: &LockManager| match permits {
                    Some(permits) => locks.lock("k").permits(permits),
                    None => locks.lock("k"),
                };
                let call = lock(&locks).min_hold(ms(5_000)).run(work(ms(work_millis)));
                let shutdown = async {
                    tokio::time::sleep(ms(1_000)).await;
                    locks.shutdown(ms(2_000)).await;
                };
                let _ = tokio::join!(call, shutdown);
                assert!(age() < ms(end_of_shutdown + 100), "{:?}", age());

                // The lock must expire as soon as `min_hold` has passed, rather than after its 30 s
                // ttl.
                let next = lock(&manager(&store).await).wait(ms(60_000));
                next.run(work(ms(0))).await.unwrap();
                assert!((ms(5_000)..ms(5_200)).contains(&age()), "{:?}", age());
            });
        }
    }
}

#[test]
fn a_shutdown_releases_a_lock_whose_min_hold_has_passed() {
    scenario(async |locks, store| {
        let call = locks.lock("k").min_hold(ms(1_000)).run(work(ms(2_000)));
        let shutdown = async {
            tokio::time::sleep(ms(500)).await;
            locks.shutdown(ms(10_000)).await;
        };
        tokio::join!(call, shutdown).0.unwrap();

        let next = manager(&store).await.lock("k");
        next.run(work(ms(0))).await.unwrap();
    });
}

#[test]
fn min_hold_is_rejected_where_it_cannot_be_enforced() {
    scenario(async |locks, _| {
        let lock = || locks.lock("k").min_hold(ms(5_000));
        for refused in [
            lock().ttl(ms(9_000)).run(hang()).await,
            lock().idempotent(ms(60_000)).name("work").run(hang()).await,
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
