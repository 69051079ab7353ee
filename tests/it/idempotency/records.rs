//! Tests the records that idempotent calls save: which request a record belongs to, and which
//! result it replays.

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
async fn a_newer_record_format_returns_an_error_instead_of_rerunning() {
    let locks = with_record(r#"{"format":3,"result":1}"#).await;
    let error = locks
        .lock("k")
        .idempotent(LONG)
        .name("work")
        .run(async { Ok::<_, LockError>(2) })
        .await
        .unwrap_err();
    assert!(
        matches!(&error, LockError::UnreadableResult { reason, .. } if reason.contains("newer version")),
        "{error}"
    );
}

#[tokio::test]
async fn the_saved_record_stays_small_when_a_call_lists_the_same_key_many_times() {
    let call = |locks: &LockManager, repeats: usize, result: u32| {
        let keys = std::iter::repeat_n("k", repeats).chain(["other"]);
        let request = locks.lock_all(keys).idempotent(FOREVER).name("pack");
        request.run(async move { Ok::<_, LockError>(result) })
    };

    let locks = LockManager::in_memory();
    assert_eq!(call(&locks, 20_000, 1).await.unwrap(), 1);
    let record = locks.store().result(Lock::new("k", "", LONG)).await;
    assert!(record.unwrap().unwrap().len() < 300);

    assert_eq!(call(&locks, 20_000, 2).await.unwrap(), 1);
    let other = call(&locks, 20_001, 2).await;
    assert!(
        matches!(other, Err(LockError::DifferentRequest { .. })),
        "{other:?}"
    );

    // A record from an earlier version, which stored the whole list of keys, must still be
    // replayed.
    let keys = r#""k","#.repeat(20_000);
    let record = format!(r#"{{"format":2,"keys":[{keys}"other"],"name":"pack","result":7}}"#);
    assert_eq!(
        call(&with_record(&record).await, 20_000, 2).await.unwrap(),
        7
    );
}
