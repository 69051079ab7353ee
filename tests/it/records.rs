//! The records of idempotent calls: whose they are, and what they replay.

mod fingerprints;
mod names;
mod refused;
mod round_trips;

use distlock::store::{Lock, Save};
use distlock::{LockError, LockManager, distributed_lock, key, track_replay};

use crate::calls::FOR_EVER;
use crate::fixture::{Fixture, LONG, on_stores};

on_stores!([memory, redis, postgres], [fingerprints_are_stored_hashed, replays_are_tracked, any_key_can_be_forgotten]);

#[distributed_lock(key = "order:<shop>:<id>", idempotent = "1h", fingerprint = card)]
async fn pay(shop: &str, id: &str, card: &str) -> Result<(), LockError> {
    Ok(())
}

async fn stored(locks: &LockManager, key: &str) -> serde_json::Value {
    serde_json::from_str(&locks.store().result(Lock::new(key, "", LONG)).await.unwrap().unwrap()).unwrap()
}

async fn with_record(record: &str) -> LockManager {
    let (locks, mut lock) = (LockManager::in_memory(), Lock::new("k", "", LONG));
    lock.save = Some(Save { result: record, keep: FOR_EVER, late: true });
    locks.store().renew(&[lock], &|_, _| ()).await;
    locks
}

async fn fingerprints_are_stored_hashed(store: &Fixture) {
    let card = "4242424242424242";
    pay("s", "1", card).await.unwrap();
    pay("s", "2", card).await.unwrap();
    let (one, other) = (stored(&store.locks, "order:s:1").await, stored(&store.locks, "order:s:2").await);
    assert!(!one.to_string().contains(card), "{one}");
    assert_ne!(one["fingerprint"], other["fingerprint"], "the hash has a salt");
    assert!(!format!("{:?}", store.locks.lock("k").idempotent(LONG).fingerprint(card)).contains(card));
}

async fn replays_are_tracked(store: &Fixture) {
    assert!(matches!(track_replay(pay("s", "1", "card")).await, (Ok(()), false)));
    assert!(matches!(track_replay(track_replay(pay("s", "1", "card"))).await, ((Ok(()), true), true)));
    assert!(matches!(track_replay(pay("s", "1", "other")).await, (Err(_), false)));
    let outer = store.locks.lock("outer").idempotent(LONG).run(pay("s", "1", "card"));
    assert!(matches!(track_replay(outer).await, (Ok(()), false)), "the outer function has run");
}

async fn any_key_can_be_forgotten(store: &Fixture) {
    for (shop, id) in [("s", "50%off"), ("a:b", "{c}"), ("ä\n", "\0")] {
        pay(shop, id, "card").await.unwrap();
        assert!(store.other.forget(key!("order:<shop>:{id.trim_end()}").unwrap()).await.unwrap(), "{shop:?} {id:?}");
        pay(shop, id, "other").await.unwrap();
    }
}

#[tokio::test]
async fn a_newer_format_is_an_error_and_not_a_second_run() {
    let locks = with_record(r#"{"format":3,"result":1}"#).await;
    let error = locks.lock("k").idempotent(LONG).run(async { Ok::<_, LockError>(2) }).await.unwrap_err();
    assert!(
        matches!(&error, LockError::UnreadableResult { reason, .. } if reason.contains("newer version")),
        "{error}"
    );
}
