//! Tests how idempotent calls handle a failure of the store, the lock, the caller, or the
//! serialization of the result.

use distlock::test_util::TestStore;
use distlock::{LostReason, distributed_lock};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::*;

async fn on(store: &TestStore) -> LockManager {
    LockManager::builder()
        .store(store.clone())
        .build()
        .await
        .unwrap()
}

#[tokio::test]
async fn a_result_is_still_saved_if_the_lock_is_lost_but_remains_free() {
    let store = TestStore::new();
    let locks = on(&store).await;
    let lost = locks.lock("k").idempotent(DAY).name("work").run(async {
        store.lose("k");
        Ok::<_, LockError>(7)
    });
    assert!(matches!(
        lost.await,
        Err(LockError::Lost {
            reason: LostReason::Gone,
            ..
        })
    ));
    assert_eq!(pay(locks.lock("k"), &Work::default()).await.unwrap(), 7);
}

#[tokio::test]
async fn a_nested_call_saves_its_own_result() {
    let (locks, work) = (LockManager::in_memory(), Work::default());
    let outer = locks.lock("k").run(async {
        pay(locks.lock("k"), &work).await?;
        pay(locks.lock("k"), &work).await?;
        Err::<(), _>(Failure::Body)
    });
    assert!(matches!(outer.await, Err(Failure::Body)));
    assert_eq!(pay(locks.lock("k"), &work).await.unwrap(), 1);
}

#[tokio::test]
async fn a_nested_calls_result_is_still_saved_if_the_lock_is_lost_but_remains_free() {
    let store = TestStore::new();
    let (locks, work) = (on(&store).await, Work::default());
    let outer = locks.lock("k").run(async {
        locks
            .lock("k")
            .idempotent(DAY)
            .name("work")
            .run(async {
                store.lose("k");
                Ok::<_, LockError>(7)
            })
            .await
    });
    assert!(matches!(outer.await, Err(LockError::Lost { .. })));
    assert_eq!(pay(locks.lock("k"), &work).await.unwrap(), 7);
}

#[tokio::test]
async fn nested_idempotent_calls_need_different_keys() {
    let (locks, work) = (LockManager::in_memory(), Work::default());
    let nested = async { locks.lock("k").run(pay(locks.lock("k"), &work)).await };
    let error = locks
        .lock("k")
        .idempotent(DAY)
        .name("work")
        .run(nested)
        .await
        .unwrap_err();
    assert!(
        matches!(
            &error,
            LockError::InvalidOption {
                option: "idempotent",
                ..
            }
        ),
        "{error}"
    );
    let nested = pay(locks.lock("another"), &work);
    assert_eq!(
        locks
            .lock("k")
            .idempotent(DAY)
            .name("work")
            .run(nested)
            .await
            .unwrap(),
        1
    );
}

/// A value that can't be serialized or deserialized.
struct Bad(&'static str);

impl Serialize for Bad {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            "panics" => panic!("a mistake in `Serialize`"),
            "large" => "x".repeat(2 << 20).serialize(serializer),
            _ => Err(serde::ser::Error::custom("it has no form")),
        }
    }
}

impl<'de> Deserialize<'de> for Bad {
    fn deserialize<D: Deserializer<'de>>(_: D) -> Result<Bad, D::Error> {
        Err(serde::de::Error::custom("it has no form"))
    }
}

#[tokio::test]
async fn a_result_that_cannot_be_saved_is_still_returned_and_retries_fail_without_rerunning() {
    let locks = LockManager::in_memory();
    for (bad, why) in [
        ("fails", "it has no form"),
        ("panics", "panicked"),
        ("large", "2097154 bytes"),
    ] {
        let runs = AtomicU32::new(0);
        let run = || {
            locks.lock(bad).idempotent(DAY).name("work").run(async {
                runs.fetch_add(1, Ordering::SeqCst);
                Ok::<_, LockError>(Bad(bad))
            })
        };
        assert_eq!(
            run().await.ok().unwrap().0,
            bad,
            "the caller gets its result"
        );
        let error = run().await.err().unwrap();
        assert!(
            matches!(&error, LockError::UnreadableResult { .. }) && error.to_string().contains(why),
            "{error}"
        );
        assert_eq!(runs.into_inner(), 1);
    }
}

#[tokio::test]
async fn a_zero_idempotent_period_is_rejected() {
    #[distributed_lock(key = "k", global, idempotent = Duration::ZERO)]
    async fn never() -> Result<(), LockError> {
        Ok(())
    }
    let error = LockManager::in_memory().scope(never()).await.unwrap_err();
    assert!(
        matches!(
            error,
            LockError::InvalidOption {
                option: "idempotent",
                ..
            }
        ),
        "{error}"
    );
}

#[tokio::test]
async fn a_panic_while_deserializing_a_result_becomes_an_error() {
    #[derive(Debug, Serialize)]
    struct Panics;

    impl<'de> Deserialize<'de> for Panics {
        fn deserialize<D: Deserializer<'de>>(_: D) -> Result<Panics, D::Error> {
            panic!("a mistake in `Deserialize`")
        }
    }

    let locks = LockManager::in_memory();
    let call = || {
        locks
            .lock("k")
            .idempotent(DAY)
            .name("work")
            .run(async { Ok::<_, LockError>(Panics) })
    };
    call().await.unwrap();
    assert!(matches!(
        call().await,
        Err(LockError::UnreadableResult { .. })
    ));
}

#[tokio::test]
async fn a_shutdown_logs_each_result_that_is_not_saved() {
    crate::events::capture_logs();
    let store = TestStore::new();
    let locks = on(&store).await;
    let paid = locks
        .lock("unsaved:at-exit")
        .idempotent(DAY)
        .name("work")
        .run(async {
            store.fail(u32::MAX);
            Ok::<_, LockError>(7)
        });
    assert_eq!(paid.await.unwrap(), 7);

    locks.shutdown(Duration::ZERO).await;
    let errors = crate::events::logs_containing(tracing::Level::ERROR, "unsaved:at-exit");
    assert!(
        errors.concat().contains("the result before shutdown"),
        "{errors:?}"
    );

    // End the outage, or the watchdog would keep retrying until all tests have finished.
    store.fail(0);
}
