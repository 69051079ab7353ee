//! Tests what happens when `recover` is slow, and when it replaces an unreadable result.

use distlock::track_replay;
use serde::{Deserialize, Serialize};

use super::*;

const SEARCH: Duration = Duration::from_millis(4_500);

async fn search(found: Option<u32>) -> Result<Option<u32>, LockError> {
    sleep(SEARCH).await;
    Ok(found)
}

/// The first run times out. Later runs take 5 s, and return their run number.
async fn work(charges: &Charges) -> Result<u32, LockError> {
    let count = charges.fetch_add(1, Ordering::Relaxed) + 1;
    if count == 1 {
        return Err(LockError::NotInstalled);
    }
    sleep(5 * SECOND).await;
    Ok(count)
}

#[once(
    key = "order:<id>", skip(charges, found), ttl = "2s", max_hold = "6s",
    recover = search(found), settle = "3s",
    idempotent = "24h"
)]
async fn pay(charges: Charges, id: u64, found: Option<u32>) -> Result<u32, LockError> {
    work(&charges).await
}

#[rstest::rstest]
#[case::paid(Some(9), 9, 1)]
#[case::unpaid(None, 2, 2)]
#[tokio::test(start_paused = true)]
async fn retries_with_a_short_timeout_eventually_resolve_an_in_doubt_key(
    #[case] found: Option<u32>,
    #[case] receipt: u32,
    #[case] runs: u32,
) {
    let (_, locks, charges) = start().await;
    let pay = || locks.scope(pay(charges.clone(), 1, found));
    pay().await.unwrap_err();
    for _ in 0..20 {
        if let Ok(returned) = timeout(SECOND, pay()).await {
            assert_eq!(returned.unwrap(), receipt);
            return assert_eq!(charges.load(Ordering::Relaxed), runs);
        }
    }
    panic!("no retry has got a receipt");
}

#[tokio::test(start_paused = true)]
async fn the_work_is_not_rerun_if_the_caller_is_cancelled_during_recovery() {
    let (_, locks, charges) = start().await;
    let pay = || locks.scope(pay(charges.clone(), 1, None));
    pay().await.unwrap_err();
    // The first `recover` call starts before the settle time has passed, and the second one starts
    // after it.
    for is_in_doubt in [true, false] {
        timeout(SECOND, pay()).await.unwrap_err();
        sleep(60 * SECOND).await;
        assert_eq!(locks.doubt("order:1").await.unwrap().is_some(), is_in_doubt);
        assert!(!locks.status("order:1").await.unwrap().is_held());
    }
    assert_eq!(charges.load(Ordering::Relaxed), 1);
}

#[tokio::test(start_paused = true)]
async fn time_spent_in_recover_does_not_count_toward_the_max_hold_of_a_rerun() {
    let (_, locks, charges) = start().await;
    let pay = || locks.scope(pay(charges.clone(), 1, None));
    pay().await.unwrap_err();
    sleep(3 * SECOND).await;
    assert_eq!(pay().await.unwrap(), 2);
}

#[tokio::test(start_paused = true)]
async fn max_hold_still_limits_a_rerun() {
    let (_, locks, _) = start().await;
    let request = || {
        let request = locks
            .lock("k")
            .max_hold(6 * SECOND)
            .idempotent(DAY)
            .name("work");
        request
            .at_most_once()
            .recover(Duration::ZERO, || search(None))
    };
    let failing = request().run(async { Err(LockError::NotInstalled) });
    failing.await.unwrap_err();
    let start = tokio::time::Instant::now();
    let stopped = request().run(std::future::pending()).await.unwrap_err();
    assert!(stopped.to_string().contains("`max_hold`"), "{stopped}");
    assert_eq!(start.elapsed().as_secs(), (SEARCH + 6 * SECOND).as_secs());
}

/// After recovery, too little of the outer call's `max_hold` is left to rerun the work. The inner
/// call can't extend that limit, so it fails with a retryable error. The next call does the work.
#[rstest::rstest]
#[tokio::test(start_paused = true)]
async fn a_retry_fails_without_rerunning_if_recovery_uses_up_most_of_the_outer_max_hold(
    #[values("order:1", "customer:1")] outer_key: &str,
) {
    let (_, locks, charges) = start().await;
    let outer = || locks.lock(outer_key).max_hold(6 * SECOND);
    let pay = || outer().run(locks.scope(pay(charges.clone(), 1, None)));
    pay().await.unwrap_err();
    sleep(3 * SECOND).await;
    assert!(pay().await.unwrap_err().is_retryable());
    assert_eq!(charges.load(Ordering::Relaxed), 1);
    assert_eq!(pay().await.unwrap(), 2);
}

#[tokio::test]
async fn recover_is_called_if_the_saved_result_cannot_be_deserialized() {
    /// Without `#[serde(default)]`, this type can't be deserialized when `notes` is empty.
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Receipt {
        #[serde(skip_serializing_if = "Vec::is_empty")]
        notes: Vec<u8>,
    }
    async fn find(lease: &distlock::Lease) -> Result<Option<Receipt>, LockError> {
        tokio::task::yield_now().await;
        lease.ensure_held()?;
        let age = lease.doubt().unwrap().since.elapsed().unwrap();
        assert!(DAY / 3 < age && age < DAY, "{age:?}");
        Ok(Some(Receipt { notes: vec![1] }))
    }
    #[once(key = "order:<id>", lease = lease, recover = find(&lease), settle = "20s", idempotent = "24h")]
    async fn pay(id: u64, cents: u64) -> Result<Receipt, LockError> {
        lease.ensure_held()?;
        Ok(Receipt { notes: Vec::new() })
    }

    let locks = LockManager::in_memory();
    let (first, is_replayed) = track_replay(locks.scope(pay(1, 100))).await;
    assert_eq!((first.unwrap().notes, is_replayed), (vec![], false));
    let (second, is_replayed) = track_replay(locks.scope(pay(1, 100))).await;
    assert_eq!((second.unwrap().notes, is_replayed), (vec![1], true));
    assert!(is_other_request(&locks.scope(pay(1, 900)).await));
}

#[tokio::test(start_paused = true)]
async fn a_recovered_value_is_reported_as_replayed_only_if_it_replaces_a_saved_result() {
    type Answer = Result<Option<u32>, ()>;
    async fn find(answer: Answer) -> Result<Option<u32>, LockError> {
        std::future::ready(answer.map_err(|()| LockError::NotInstalled)).await
    }
    #[once(key = "order:<id>", skip(answer), recover = find(answer), settle = "20s", idempotent = "24h")]
    async fn pay(id: u64, answer: Answer) -> Result<u32, LockError> {
        Err(LockError::NotInstalled)
    }

    let (_, locks, _) = start().await;
    let retry = async |id, answer| {
        let (receipt, is_replayed) = track_replay(locks.scope(pay(id, answer))).await;
        (receipt.ok(), is_replayed)
    };

    // A result that is recovered from an interrupted attempt isn't reported as a replay, because no
    // caller has seen that result before.
    assert_eq!(retry(1, Err(())).await, (None, false));
    assert_eq!(retry(1, Ok(Some(7))).await, (Some(7), false));

    assert_eq!(retry(2, Err(())).await, (None, false));
    assert!(locks.resolve("order:2", &"unreadable").await.unwrap());
    assert_eq!(retry(2, Err(())).await, (None, false));
    assert_eq!(retry(2, Ok(None)).await, (None, false));
    assert_eq!(retry(2, Ok(Some(7))).await, (Some(7), true));
}
