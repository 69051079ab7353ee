//! Scripted scenarios for a single process with an exact clock. Unless a test overrides them, the
//! ttl is 30 s and the command timeout is 3 s.

mod acquiring;
#[cfg(feature = "idempotent")]
mod doubts;
mod faulty_stores;
mod hand_over;
#[cfg(feature = "idempotent")]
mod hang_ups;
mod holds;
mod hot_key;
#[cfg(feature = "idempotent")]
mod last_user;
mod leaders;
mod leases;
#[cfg(feature = "idempotent")]
mod limits;
#[cfg(feature = "idempotent")]
mod marks;
mod next_call;
mod outages;
mod pauses;
mod polled_store;
mod rate_limits;
#[cfg(feature = "idempotent")]
mod recoveries;
mod recorder;
mod retry_after;
#[cfg(feature = "idempotent")]
mod second_tries;
mod crowds;
#[cfg(feature = "idempotent")]
mod saves;
mod several_keys;
mod shutdown;
mod slow_replies;
mod slow_store;
#[cfg(feature = "idempotent")]
mod starts;
#[cfg(feature = "idempotent")]
mod tickets;
mod tokens;
#[cfg(feature = "idempotent")]
mod tombstones;
mod waiting;
mod without_queue;

use std::future::pending;
use std::time::Duration;

use super::{APPLICATION, Process, age, beside, run};
use crate::request::key_only;
use crate::test_util::TestStore;
use crate::{LockError, LockManager, LostReason};

/// Runs `script` with several seeds, so that its tasks are scheduled in different orders.
fn scenario(script: impl AsyncFn(LockManager, TestStore)) {
    for seed in 0..20 {
        let process = async {
            let store = TestStore::new();
            let locks = manager(&store).await;
            // Let the watchdog start before time advances.
            for _ in 0..5 {
                tokio::task::yield_now().await;
            }
            tokio::time::timeout(ms(86_400_000), script(locks, store))
                .await
                .expect("the scenario hangs");
        };
        run(seed, || {
            Process::new(0, 0.0).enter(APPLICATION, || beside(process))
        });
    }
}

async fn manager(store: &TestStore) -> LockManager {
    LockManager::builder()
        .store(store.clone())
        .build()
        .await
        .unwrap()
}

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

async fn work(time: Duration) -> Result<(), LockError> {
    tokio::time::sleep(time).await;
    Ok(())
}

async fn hang() -> Result<(), LockError> {
    pending().await
}

/// Returns the time until the lock `k` expires in the store, or `None` if it is free.
async fn time_left(store: &TestStore) -> Option<Duration> {
    let status = crate::store::Store::status(store, key_only("k", ms(0))).await;
    status.unwrap().holders.first()?.remaining
}

/// Awaits a call that is expected to lose its lock, and returns the reason and the time of the
/// loss.
async fn loss(call: impl Future<Output = Result<(), LockError>>) -> (LostReason, Duration) {
    match call.await {
        Err(LockError::Lost { reason, .. }) => (reason, age()),
        other => panic!("not lost: {other:?}"),
    }
}
