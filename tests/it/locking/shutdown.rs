//! Tests when a shutdown treats a function with several lock attributes as a holder.

use std::time::{Duration, SystemTime};

use distlock::test_util::{TestStore, follow_tokio_clock};
use distlock::{LockError, LockManager, distributed_lock};
use tokio::time::sleep;

const SECOND: Duration = Duration::from_secs(1);

#[distributed_lock(key = "upper", global, manager = upper)]
#[distributed_lock(key = "lower", global, manager = lower, wait = "1m")]
async fn stacked(upper: &LockManager, lower: &LockManager) -> Result<(), LockError> {
    sleep(2 * SECOND).await;
    upper.lock("more").run(async { Ok(()) }).await
}

/// Returns two lock managers that share a store.
async fn managers() -> (LockManager, LockManager) {
    follow_tokio_clock(SystemTime::now());
    let store = TestStore::new();
    let build = || LockManager::builder().store(store.clone()).build();
    (build().await.unwrap(), build().await.unwrap())
}

/// Starts a shutdown of `locks` after one second of `call`. `holder` holds the lower lock for five.
async fn outcome(
    locks: &LockManager,
    holder: Option<&LockManager>,
    call: impl Future<Output = Result<(), LockError>>,
) -> Result<(), LockError> {
    let hold = async {
        let Some(holder) = holder else { return };
        let _guard = holder.lock("lower").acquire().await.unwrap();
        sleep(5 * SECOND).await;
    };
    let shutdown = async {
        sleep(SECOND).await;
        locks.shutdown(60 * SECOND).await;
    };
    let call = async {
        sleep(SECOND / 10).await;
        Box::pin(call).await
    };
    tokio::join!(hold, call, shutdown).1
}

#[tokio::test(start_paused = true)]
async fn a_function_that_is_waiting_for_its_lower_lock_is_rejected() {
    let (locks, other) = managers().await;
    let outcome = outcome(&locks, Some(&other), stacked(&locks, &locks)).await;
    assert!(
        matches!(outcome, Err(LockError::ShuttingDown)),
        "{outcome:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn the_lower_lock_is_still_awaited_if_the_caller_has_started_its_own_work() {
    let (locks, other) = managers().await;
    let call = locks.lock("caller").run(stacked(&locks, &locks));
    outcome(&locks, Some(&other), call).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_function_that_has_started_is_a_holder_for_its_upper_lock_manager_too() {
    let (locks, other) = managers().await;
    outcome(&locks, None, stacked(&locks, &other))
        .await
        .unwrap();
}
