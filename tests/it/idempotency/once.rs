//! Tests the defaults of `#[once]`, using Tokio's paused clock.

mod advice;
mod borrowing;
mod crashes;
mod fingerprints;
mod hourly_job;
mod recovery;
mod upgrading;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, SystemTime};

use distlock::test_util::{TestStore, follow_tokio_clock};
use distlock::{LockError, LockManager, distributed_lock, once};
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_hours(24);

type Charges = Arc<AtomicU32>;

async fn start() -> (TestStore, LockManager, Charges) {
    follow_tokio_clock(SystemTime::now());
    let store = TestStore::new();
    let locks = LockManager::builder().store(store.clone()).build().await;
    (store, locks.unwrap(), Charges::default())
}

/// Charges after one second, and returns the number of charges. An amount of zero simulates a
/// timeout.
#[once(key = "order:<id>", skip(charges), idempotent = "24h")]
async fn pay(charges: Charges, id: u64, cents: u64) -> Result<u32, LockError> {
    sleep(SECOND).await;
    let count = charges.fetch_add(1, Ordering::Relaxed) + 1;
    if cents == 0 {
        return Err(LockError::NotInstalled);
    }
    Ok(count)
}

fn is_other_request<T>(result: &Result<T, LockError>) -> bool {
    matches!(result, Err(LockError::DifferentRequest { .. }))
}

#[tokio::test(start_paused = true)]
async fn a_result_is_kept_for_a_day_and_only_replayed_for_the_same_arguments() {
    let (_, locks, charges) = start().await;
    let pay = |cents| locks.scope(pay(charges.clone(), 1, cents));
    let (first, second) = tokio::join!(pay(100), pay(100));
    assert_eq!((first.unwrap(), second.unwrap()), (1, 1));
    assert!(is_other_request(&pay(5_000).await));
    sleep(DAY.saturating_sub(SECOND)).await;
    assert_eq!(pay(100).await.unwrap(), 1);
    sleep(2 * SECOND).await;
    assert_eq!(pay(100).await.unwrap(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_key_stays_in_doubt_for_a_year_after_its_call_fails() {
    let (_, locks, charges) = start().await;
    let pay = || locks.scope(pay(charges.clone(), 1, 0));
    assert!(matches!(pay().await, Err(LockError::NotInstalled)));
    sleep(360 * DAY + DAY / 2).await;
    let refused = pay().await.unwrap_err().to_string();
    assert!(refused.contains("it can run again in 4 days"), "{refused}");
    assert_eq!(charges.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn the_work_continues_when_its_caller_is_cancelled() {
    let (_, locks, charges) = start().await;
    let pay = || locks.scope(pay(charges.clone(), 1, 100));
    timeout(SECOND / 2, pay()).await.unwrap_err();
    assert_eq!(pay().await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_moved_function_can_replay_its_results_by_using_the_suggested_name() {
    #[once(key = "order:<id>", idempotent = "24h")]
    async fn refund(id: u64, cents: u64) -> Result<u32, LockError> {
        panic!("the refund has run under the key of the charge")
    }
    #[once(
        key = "order:<id>",
        name = "it::idempotency::once::pay",
        idempotent = "24h"
    )]
    async fn moved(id: u64, cents: u64) -> Result<u32, LockError> {
        panic!("the moved function has run again")
    }

    let (_, locks, charges) = start().await;
    locks.scope(pay(charges, 1, 100)).await.unwrap();
    let refused = locks.scope(refund(1, 100)).await;
    assert!(is_other_request(&refused));
    let text = refused.unwrap_err().to_string();
    assert!(
        text.contains(r#"`name = "it::idempotency::once::pay"`"#),
        "{text}"
    );
    assert_eq!(locks.scope(moved(1, 100)).await.unwrap(), 1);
}

/// The test simulates a crashed process whose lock stays held for a full `ttl`. The retry goes
/// through a lock manager whose default `ttl` is just as long.
#[tokio::test(start_paused = true)]
async fn the_first_retry_after_a_crash_waits_for_the_old_lock_to_expire() {
    #[once(key = "order", global, recover = std::future::ready(Ok::<_, LockError>(None)), settle = "1m", idempotent = "24h")]
    async fn pay() -> Result<u32, LockError> {
        Ok(7)
    }

    let (store, locks, _) = start().await;
    store.crash(|_| pay()).await;
    let ttl = 300 * SECOND;
    let patient = LockManager::builder().store(store).ttl(ttl).build().await;
    let holder = locks.lock("order").ttl(ttl).watchdog(false).acquire().await;
    let retry = patient.unwrap().scope(pay()).await;
    assert_eq!(retry.unwrap(), 7);
    drop(holder);
}

#[tokio::test]
async fn once_is_compatible_with_the_equivalent_distributed_lock_attribute() {
    macro_rules! pair {
        ($key:literal, ($($parameter:ident),*), $($fingerprint:tt)*) => {{
            #[once(key = $key, name = $key, idempotent = "24h")]
            async fn short(id: u64, $($parameter: u64),*) -> Result<u64, LockError> {
                (id > 0).then_some(1).ok_or(LockError::NotInstalled)
            }
            #[distributed_lock(key = $key, name = $key, idempotent = "24h", at_most_once, $($fingerprint)*)]
            async fn long(id: u64, $($parameter: u64),*) -> Result<u64, LockError> {
                Ok(2)
            }
            let locks = LockManager::in_memory();
            $(let $parameter = stringify!($parameter).len() as u64;)*
            assert_eq!(locks.scope(short(1, $($parameter),*)).await.unwrap(), 1);
            assert_eq!(locks.scope(long(1, $($parameter),*)).await.unwrap(), 1);
            assert_eq!(locks.scope(long(2, $($parameter),*)).await.unwrap(), 2);
            assert_eq!(locks.scope(short(2, $($parameter),*)).await.unwrap(), 2);
            locks.scope(short(0, $($parameter),*)).await.unwrap_err();
            let refused = locks.scope(long(0, $($parameter),*)).await;
            assert!(matches!(refused, Err(LockError::InDoubt { .. })), "{refused:?}");
        }};
    }

    pair!("none:<id>", (),);
    pair!("one:<id>", (cents), fingerprint = cents);
    pair!(
        "two:<id>",
        (cents, currency),
        fingerprint = (cents, currency)
    );
}

#[test]
fn parameters_are_compared_unless_skipped_or_fully_included_in_the_key() {
    #[once(key = "<order.0>:{note:.1}", blocking, manager = locks, skip(request), idempotent = "24h")]
    fn pay(
        locks: &LockManager,
        order: (u8, u8),
        note: &str,
        _rest: u8,
        request: u8,
    ) -> Result<u8, LockError> {
        Ok(request)
    }

    let locks = LockManager::in_memory();
    assert_eq!(pay(&locks, (1, 2), "ab", 3, 4).unwrap(), 4);
    assert_eq!(pay(&locks, (1, 2), "ab", 3, 9).unwrap(), 4);
    assert!(is_other_request(&pay(&locks, (1, 9), "ab", 3, 4)));
    assert!(is_other_request(&pay(&locks, (1, 2), "ax", 3, 4)));
    assert!(is_other_request(&pay(&locks, (1, 2), "ab", 9, 4)));
}
