//! Tests requests for a lock that directly follow an earlier request for it.

use futures_util::future::join3;
use tokio::time::{sleep, timeout};

use super::*;

#[test]
fn a_min_hold_of_zero_does_not_refuse_the_next_call() {
    scenario(async |locks, _| {
        for _ in 0..10 {
            let request = locks.lock("k").min_hold(ms(0));
            request.run(async { Ok::<_, LockError>(()) }).await.unwrap();
        }
    });
}

#[test]
fn a_dropped_nested_attempt_does_not_refuse_the_next_nested_call() {
    scenario(async |locks, _| {
        let nested = async {
            let request = locks.lock("k").idempotent(ms(60_000)).name("pay");
            let attempt = Box::pin(request.at_most_once().run(hang()));
            timeout(ms(100), attempt).await.unwrap_err();

            Box::pin(locks.lock("k").run(work(ms(0)))).await
        };
        Box::pin(locks.lock("k").run(nested)).await.unwrap();
    });
}

#[test]
fn a_dropped_attempt_does_not_refuse_a_call_with_a_short_wait() {
    scenario(async |locks, _| {
        let request = locks.lock("k").wait(ms(1_000)).idempotent(ms(60_000));
        let attempt = Box::pin(request.name("pay").at_most_once().run(hang()));
        timeout(ms(100), attempt).await.unwrap_err();

        // Without retries, no time is left to wait in the local queue.
        let request = locks.lock("k").wait(ms(1_000)).retry(0);
        Box::pin(request.run(work(ms(0)))).await.unwrap();
    });
}

#[test]
fn the_wait_for_an_unreadable_result_counts_towards_wait() {
    scenario(async |locks, _| {
        let measure = async |delay| {
            sleep(delay).await;
            let lookup = async || work(ms(10_000)).await.map(|()| Some(1.0));
            let request = locks.lock("k").wait(ms(2_000)).idempotent(ms(60_000));
            let request = request
                .name("measure")
                .at_most_once()
                .recover(ms(1_000), lookup);

            // JSON can't represent this value.
            let function = async { work(ms(1_500)).await.map(|()| f64::NAN) };
            let outcome = Box::pin(request.run(function)).await;
            outcome.is_err_and(|error| error.is_busy()).then(age)
        };

        // One of the two retries runs its lookup, while the other waits for the lock again.
        let (_, one, other) = join3(measure(ms(0)), measure(ms(10)), measure(ms(10))).await;
        let gave_up = one.xor(other).unwrap();
        assert!((ms(2_000)..ms(2_200)).contains(&gave_up), "{gave_up:?}");
    });
}
