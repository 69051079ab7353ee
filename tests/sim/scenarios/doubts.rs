//! Tests how long a key stays in doubt after an at-most-once attempt with an unknown outcome.

use tokio::time::sleep;

use super::slow_store::with_slow_store;
use super::*;

const SECOND: Duration = ms(1_000);

async fn fail_after(time: Duration) -> Result<(), LockError> {
    sleep(time).await;
    Err(LockError::NotInstalled)
}

#[track_caller]
fn assert_in_doubt(outcome: &Result<(), LockError>) {
    assert!(
        matches!(outcome, Err(LockError::InDoubt { .. })),
        "{outcome:?}"
    );
}

/// The retention (`keep`) is considered short if it is less than 10 × (`ttl` + `settle`). All times
/// in the test cases are in seconds.
#[test]
fn a_key_with_a_short_retention_stays_in_doubt_for_an_extra_ttl_plus_the_settle_time() {
    for (keep, settle, lasts) in [(60, 300, 390), (399, 10, 439), (400, 10, 400)] {
        scenario(async |locks, _| {
            let pay = || {
                locks
                    .lock("k")
                    .idempotent(keep * SECOND)
                    .name("work")
                    .at_most_once()
            };
            let first = pay().recover(settle * SECOND, || async { Ok(None) });
            first.run(fail_after(5 * SECOND)).await.unwrap_err();

            sleep((lasts - 1) * SECOND).await;
            assert_in_doubt(&pay().run(work(ms(0))).await);

            sleep(2 * SECOND).await;
            pay().run(work(ms(0))).await.unwrap();
        });
    }
}

#[test]
fn after_a_crash_the_time_a_key_stays_in_doubt_is_measured_from_the_attempts_deadline() {
    with_slow_store(async |locks, store| {
        let pay = || {
            locks
                .lock("k")
                .idempotent(600 * SECOND)
                .name("work")
                .at_most_once()
        };

        // Drop the writes that would record the end of the attempt. To the store, the call then
        // appears to have crashed.
        let first = pay().run(async {
            store.lose_all(|method, _| method == "replace_result");
            fail_after(30 * SECOND).await
        });
        first.await.unwrap_err();

        sleep(590 * SECOND).await;
        store.lose_all(|_, _| false);
        assert_in_doubt(&pay().run(work(ms(0))).await);
    });
}
