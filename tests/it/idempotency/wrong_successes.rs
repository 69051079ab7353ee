//! Tests the warnings about idempotent calls that succeed, but probably return the wrong result.

use distlock::{LockError, LockManager, once};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tracing::Level;

use crate::events::{capture_logs, logs_containing};

fn warnings(text: &str) -> Vec<String> {
    logs_containing(Level::WARN, text)
}

#[tokio::test]
async fn a_duplicate_name_option_logs_one_warning_even_across_processes() {
    #[once(key = "order:<id>", name = "copied", idempotent = "24h")]
    async fn charge(id: u64) -> Result<u8, LockError> {
        Ok(1)
    }
    #[once(key = "order:<id>", name = "copied", idempotent = "24h")]
    async fn refund(id: u64) -> Result<u8, LockError> {
        Ok(2)
    }
    #[once(key = "order:<id>", name = "copied", idempotent = "24h")]
    async fn elsewhere(id: u64) -> Result<u8, LockError> {
        Ok(3)
    }

    capture_logs();
    let store = distlock::test_util::TestStore::new();
    let connect = || {
        LockManager::builder()
            .store(store.clone())
            .build_lazy()
            .unwrap()
    };
    let locks = connect();
    locks.scope(charge(1)).await.unwrap();
    locks.scope(refund(2)).await.unwrap();
    assert_eq!(warnings("::refund` have the same `name`").len(), 1);
    for _ in 0..2 {
        assert_eq!(locks.scope(refund(1)).await.unwrap(), 1);
        assert_eq!(connect().scope(elsewhere(1)).await.unwrap(), 1);
    }
    assert_eq!(warnings("::refund` have the same `name`").len(), 1);
    assert_eq!(warnings("::elsewhere` have the same `name`").len(), 1);
}

#[tokio::test]
async fn one_warning_is_logged_if_deserializing_a_saved_result_drops_a_field() {
    #[derive(Default, Serialize, Deserialize)]
    struct Renamed {
        charge_id: Option<u8>,
    }
    #[derive(Default, Serialize, Deserialize)]
    struct WithAlias {
        #[serde(alias = "kept_charge")]
        charge_id: Option<u8>,
    }
    async fn call<T: Serialize + DeserializeOwned>(locks: &LockManager, key: &str, value: T) -> T {
        let request = locks
            .lock(key)
            .idempotent(std::time::Duration::from_secs(600))
            .name("work");
        request
            .run(async { Ok::<_, LockError>(value) })
            .await
            .unwrap()
    }

    capture_logs();
    let locks = LockManager::in_memory();
    call(&locks, "lost", json!([{ "lost_charge": 7 }])).await;
    call(
        &locks,
        "kept",
        json!({ "kept_charge": 7, "kept_null": null }),
    )
    .await;
    for _ in 0..2 {
        let lost = call(&locks, "lost", Vec::<Renamed>::new()).await;
        assert_eq!(lost[0].charge_id, None);
        let kept = call(&locks, "kept", WithAlias::default()).await;
        assert_eq!(kept.charge_id, Some(7));
    }
    assert_eq!(
        warnings("saved result has a field `/0/lost_charge`").len(),
        1
    );
    assert_eq!(warnings("saved result has a field `/kept_"), [""; 0]);
}
