//! The records of idempotent calls: whose they are, and what they replay.

mod fingerprints;
mod names;
#[cfg(feature = "redis")]
mod refused;
mod round_trips;

use distlock::store::{Lock, Save};
use distlock::{LockError, LockManager};

use crate::calls::FOREVER;
use crate::fixture::LONG;

#[cfg(feature = "redis")]
async fn stored(locks: &LockManager, key: &str) -> serde_json::Value {
    serde_json::from_str(
        &locks
            .store()
            .result(Lock::new(key, "", LONG))
            .await
            .unwrap()
            .unwrap(),
    )
    .unwrap()
}

async fn with_record(record: &str) -> LockManager {
    let (locks, mut lock) = (LockManager::in_memory(), Lock::new("k", "", LONG));
    lock.save = Some(Save {
        result: record,
        keep: FOREVER,
        late: true,
    });
    locks.store().renew(&[lock], &|_, _| ()).await;
    locks
}

#[tokio::test]
async fn a_newer_format_is_an_error_and_not_a_second_run() {
    let locks = with_record(r#"{"format":3,"result":1}"#).await;
    let error = locks
        .lock("k")
        .idempotent(LONG)
        .run(async { Ok::<_, LockError>(2) })
        .await
        .unwrap_err();
    assert!(
        matches!(&error, LockError::UnreadableResult { reason, .. } if reason.contains("newer version")),
        "{error}"
    );
}
