//! Runs a service for a year of virtual time. Its memory usage and number of tasks must not grow.
//!
//! The test only measures the allocations of its own thread. That covers both lock managers and
//! their store, because the store is in memory, and with a paused clock the watchdog runs on the
//! test's thread too.
#![allow(
    clippy::unwrap_used,
    clippy::indexing_slicing,
    reason = "a panic is how a test says what broke"
)]

use std::future::ready;
use std::time::{Duration, SystemTime};

use distlock::test_util::{TestStore, follow_tokio_clock};
use distlock::{LockError, LockManager, Mode, once, scheduled};
use futures_util::future::try_join_all;
use tokio::time::{sleep, timeout};

const SECOND: Duration = Duration::from_secs(1);
const DAY: Duration = Duration::from_hours(24);
const ORDERS_A_DAY: u32 = 8;

/// The allowed growth in memory usage. This is enough for a hash table to double in size, but small
/// enough to catch a leak of 8 bytes per order.
const MAX_GROWTH_BYTES: i64 = 16_000;

#[once(
    key = "order:<id>", manager = locks, skip(times_out), settle = "20s",
    recover = ready(Ok::<_, LockError>(None)),
    idempotent = "24h"
)]
async fn pay(locks: LockManager, id: u32, cents: u32, times_out: bool) -> Result<u32, LockError> {
    sleep(SECOND).await;
    if times_out {
        return Err(LockError::NotInstalled);
    }
    Ok(cents)
}

#[scheduled(key = "report", every = "6h", manager = locks)]
async fn report(locks: LockManager) -> Result<(), LockError> {
    Ok(())
}

/// Acquires each kind of lock, using keys that haven't been used before.
async fn lock([ours, other]: &[LockManager; 2], id: u32) -> Result<(), LockError> {
    let work = || async {
        sleep(SECOND).await;
        Ok::<_, LockError>(())
    };
    let request = |locks: &LockManager, kind| locks.lock(format!("{kind}:{id}")).wait(DAY);
    let requests = [
        request(ours, "plain"),
        request(ours, "plain"),
        request(other, "plain").fencing_token(true),
        request(ours, "shared").mode(Mode::Read),
        request(other, "shared").mode(Mode::Write),
        request(ours, "permits").permits(2),
        ours.lock_all([format!("a:{id}"), format!("b:{id}")]),
    ];
    try_join_all(requests.map(|request| request.run(work()))).await?;
    let cancelled = timeout(SECOND / 2, request(ours, "cancelled").run(work()));
    assert!(cancelled.await.is_err());
    let revoked = request(ours, "revoked").acquire().await?;
    other.revoke(revoked.lease().key()).await?;
    revoked.lease().lost().await;
    Ok(())
}

/// Makes a payment that times out and leaves its key in doubt. Then resolves the key in one of
/// three ways, and retries the payment.
async fn order([ours, other]: &[LockManager; 2], id: u32) -> Result<(), LockError> {
    let key = format!("order:{id}");
    pay(ours.clone(), id, 100, true).await.unwrap_err();
    match id % 3 {
        0 => assert!(other.resolve(key, &100).await?),
        1 => {
            sleep(20 * SECOND).await;
            let doubt = other.doubt(key).await?.unwrap();
            assert!(other.forget_doubt(&doubt).await?);
        }
        _ => {}
    }
    let detached = timeout(SECOND / 2, pay(other.clone(), id, 100, false));
    drop(detached.await);
    assert_eq!(pay(other.clone(), id, 100, false).await?, 100);
    pay(ours.clone(), id, 900, false).await.unwrap_err();
    Ok(())
}

async fn one_day(managers: &[LockManager; 2], day: u32) -> Result<(), LockError> {
    let end = sleep(DAY);
    for id in day * ORDERS_A_DAY..(day + 1) * ORDERS_A_DAY {
        lock(managers, id).await?;
        order(managers, id).await?;
    }
    managers[0].trigger_job("report").await?;
    end.await;
    Ok(())
}

#[test]
fn memory_use_and_task_count_do_not_grow_over_a_simulated_year() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    let managers = runtime.block_on(async {
        follow_tokio_clock(SystemTime::now());
        let store = TestStore::new();
        [(); 2].map(|()| {
            let builder = LockManager::builder().store(store.clone());
            let locks = builder.build_lazy().unwrap();
            tokio::spawn(report(locks.clone()));
            locks
        })
    });
    let mut bytes = 0;
    let days: Vec<_> = (0..365)
        .map(|day| {
            let run = || runtime.block_on(one_day(&managers, day)).unwrap();
            bytes += allocation_counter::measure(run).bytes_current;
            (bytes, runtime.metrics().num_alive_tasks())
        })
        .collect();
    // Compare the minimum values of an early and a late month, because the store deletes expired
    // records in bursts.
    let [early, late] = [&days[60..90], &days[335..]].map(|month| {
        let (bytes, tasks): (Vec<_>, Vec<_>) = month.iter().copied().unzip();
        (
            bytes.into_iter().min().unwrap(),
            tasks.into_iter().min().unwrap(),
        )
    });
    println!("bytes and tasks in the third month: {early:?}, and in the twelfth: {late:?}");
    assert!(late.0 - early.0 < MAX_GROWTH_BYTES && late.1 <= early.1);
}
