//! Tests `at_most_once` with custom stores. Also tests the storage format of the in-progress marker
//! (the *mark*), which a call writes before it starts its work.

use std::time::{Duration, UNIX_EPOCH};

use distlock::store::{
    Acquired, Answer, Boxed, Capabilities, Lock, Released, Renewed, Save, Store, StoreError,
    Unsupported,
};
use distlock::test_util::follow_tokio_clock;
use distlock::{LockError, LockManager, MemoryStore, Schedule, distributed_lock};
use tokio::time::sleep;

use super::{DAY, PayError, SECOND};
use crate::calls::clear_doubt;

/// A store that implements only the methods that `idempotent` needs.
#[derive(Debug, Default)]
struct Minimal {
    memory: MemoryStore,
    keeps_first_result: bool,
}

impl Store for Minimal {
    harness::forward_store!(memory: acquire, renew, result, forget);

    fn capabilities(&self, _: &str) -> Capabilities<'_> {
        Capabilities::standalone(self)
    }

    fn check(&self, _: &Lock<'_>) -> Result<(), Unsupported> {
        Ok(())
    }

    fn release<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Released>) -> Boxed<'a, ()> {
        Box::pin(async move {
            let mut lock = locks[0];
            if self.keeps_first_result && self.result(lock).await.unwrap().is_some() {
                lock.save = None;
            }
            self.memory.release(&[lock], answer).await;
        })
    }
}

#[tokio::test(start_paused = true)]
async fn a_job_runs_on_a_store_that_cannot_compare_and_swap() {
    follow_tokio_clock(UNIX_EPOCH + 20_000 * DAY + SECOND);
    let builder = LockManager::builder().store(Minimal::default());
    let locks = builder.build().await.unwrap();
    let job = locks.lock("job");
    tokio::spawn(job.schedule(Schedule::every(DAY), |_| async { Err("no paper") }));
    sleep(3 * DAY).await;
    let status = locks.job_status("job").await.unwrap().unwrap();
    assert_eq!(status.history.len(), 3, "{status:?}");
}

#[tokio::test(start_paused = true)]
async fn a_job_keeps_its_state_if_the_store_never_overwrites_a_result() {
    follow_tokio_clock(UNIX_EPOCH + 20_000 * DAY + SECOND);
    let store = Minimal {
        keeps_first_result: true,
        ..Minimal::default()
    };
    let locks = LockManager::builder().store(store).build().await.unwrap();
    let job = locks.lock("job");
    tokio::spawn(job.schedule(Schedule::every(DAY), |_| async { Err("no paper") }));
    sleep(60 * SECOND).await;

    let error = locks.pause_job("job", None).await.unwrap_err();
    assert!(error.to_string().contains("`Store::release`"), "{error}");
    let status = locks.job_status("job").await.unwrap().unwrap();
    assert!(status.pause.is_none(), "{status:?}");
}

/// A wrapper that transforms the results it reads from its inner store, as an encrypting wrapper
/// would.
#[derive(Debug, Default)]
struct Decoding(MemoryStore);

impl Store for Decoding {
    harness::forward_store!(0: capabilities, connect, acquire, renew, release, forget);

    fn check(&self, _: &Lock<'_>) -> Result<(), Unsupported> {
        Ok(())
    }

    fn result<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<Option<String>, StoreError>> {
        Box::pin(async move { Ok(self.0.result(lock).await?.map(|result| result + " ")) })
    }
}

#[tokio::test]
async fn forget_deletes_a_result_even_if_a_store_wrapper_transforms_saved_results() {
    let builder = LockManager::builder().store(Decoding::default());
    let locks = builder.build().await.unwrap();
    for receipt in [1, 2] {
        let request = locks.lock("k").idempotent(DAY).name("work");
        let paid = request.run(async { Ok::<_, LockError>(receipt) }).await;
        assert_eq!(paid.unwrap(), receipt);
        assert!(locks.forget("k").await.unwrap());
    }
}

#[tokio::test]
async fn a_key_in_doubt_can_be_cleared_on_a_store_without_status() {
    let builder = LockManager::builder().store(Minimal::default());
    let locks = builder.build().await.unwrap();
    let pay = |outcome| {
        let request = locks.lock("k").idempotent(DAY).name("work").at_most_once();
        request.run(async move { outcome })
    };

    pay(Err(PayError::Timeout)).await.unwrap_err();
    clear_doubt(&locks, "k").await;
    assert_eq!(pay(Ok(1)).await.unwrap(), 1);
    assert_eq!(locks.doubt("k").await.unwrap(), None);
}

/// A wrapper that prefixes each key with a tenant's name.
#[derive(Debug, Default)]
struct Tenant(MemoryStore);

impl Tenant {
    fn key(lock: &Lock<'_>) -> String {
        format!("tenant/{}", lock.key)
    }

    fn moved<'a>(mut lock: Lock<'a>, key: &'a str) -> Lock<'a> {
        lock.key = key;
        lock
    }
}

impl Store for Tenant {
    harness::forward_store!(0: connect);

    fn capabilities(&self, key: &str) -> Capabilities<'_> {
        self.0.capabilities(&format!("tenant/{key}"))
    }

    fn check(&self, _: &Lock<'_>) -> Result<(), Unsupported> {
        Ok(())
    }

    fn acquire<'a>(&'a self, locks: &'a [Lock<'a>]) -> Boxed<'a, Result<Acquired, StoreError>> {
        let key = Tenant::key(&locks[0]);
        Box::pin(async move { self.0.acquire(&[Tenant::moved(locks[0], &key)]).await })
    }

    fn renew<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Renewed>) -> Boxed<'a, ()> {
        let key = Tenant::key(&locks[0]);
        Box::pin(async move { self.0.renew(&[Tenant::moved(locks[0], &key)], answer).await })
    }

    fn release<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Released>) -> Boxed<'a, ()> {
        let key = Tenant::key(&locks[0]);
        Box::pin(async move {
            self.0
                .release(&[Tenant::moved(locks[0], &key)], answer)
                .await;
        })
    }

    fn result<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<Option<String>, StoreError>> {
        let key = Tenant::key(&lock);
        Box::pin(async move { self.0.result(Tenant::moved(lock, &key)).await })
    }

    fn replace_result<'a>(
        &'a self,
        lock: Lock<'a>,
        old: Option<&'a str>,
        new: &'a str,
        keep: Duration,
    ) -> Boxed<'a, Result<Option<String>, StoreError>> {
        let key = Tenant::key(&lock);
        Box::pin(async move {
            let lock = Tenant::moved(lock, &key);
            self.0.replace_result(lock, old, new, keep).await
        })
    }
}

#[tokio::test]
async fn a_wrapper_that_rewrites_keys_also_applies_to_the_at_most_once_marker() {
    let builder = LockManager::builder().store(Tenant::default());
    let locks = builder.build().await.unwrap();
    let request = locks.lock("k").idempotent(DAY).name("work").at_most_once();
    let mark = request.run(async {
        let mark = Lock::new("k%distlock.mark", "", SECOND);
        Ok::<_, LockError>(locks.store().result(mark).await.unwrap())
    });
    assert!(mark.await.unwrap().is_some());
}

async fn pay(locks: &LockManager, returned: Result<u32, PayError>) -> Result<u32, PayError> {
    let request = locks.lock("k").idempotent(DAY).name("work").at_most_once();
    request
        .recover(20 * SECOND, || async { Ok(None) })
        .run(async { returned })
        .await
}

#[tokio::test(start_paused = true)]
async fn the_settle_time_starts_at_the_first_retry_if_the_store_cannot_report_lock_status() {
    follow_tokio_clock(UNIX_EPOCH);
    let locks = LockManager::builder()
        .store(Minimal::default())
        .build()
        .await
        .unwrap();
    pay(&locks, Err(PayError::Timeout)).await.unwrap_err();
    for _ in 0..2 {
        sleep(19 * SECOND).await;
        assert!(
            matches!(pay(&locks, Ok(1)).await, Err(PayError::Lock(error)) if error.is_transient())
        );
    }
    sleep(SECOND).await;
    assert_eq!(pay(&locks, Ok(1)).await.unwrap(), 1);
    assert!(
        locks
            .doubts("")
            .await
            .unwrap_err()
            .to_string()
            .contains("`Store::list_results`")
    );
}

#[tokio::test(start_paused = true)]
async fn a_rerun_is_rejected_if_the_store_cannot_replace_results() {
    follow_tokio_clock(UNIX_EPOCH);
    let store = Minimal {
        keeps_first_result: true,
        ..Minimal::default()
    };
    let locks = LockManager::builder().store(store).build().await.unwrap();
    pay(&locks, Err(PayError::Timeout)).await.unwrap_err();
    sleep(SECOND).await;
    pay(&locks, Ok(1)).await.unwrap_err();
    sleep(60 * SECOND).await;
    let Err(PayError::Lock(error)) = pay(&locks, Ok(1)).await else {
        panic!("the function runs without its mark")
    };
    assert!(
        !error.is_transient() && error.to_string().contains("`Store::release`"),
        "{error}"
    );
}

/// Future versions must still be able to read the stored at-most-once markers in this test.
#[tokio::test]
async fn format_1_at_most_once_markers_can_be_read() {
    #[distributed_lock(key = "order:<id>", idempotent = "24h", name = "pay", fingerprint = cents, at_most_once)]
    async fn pay(id: u32, cents: u32) -> Result<u32, LockError> {
        Ok(cents)
    }

    const ENDED: &str = r#"{"mark":1,"token":"6d0f8fad-d9cb-469f-a165-70867728950e","attempt":0,"owner":"web-1/3121","since":1798233849000,"ttl":5000,"keep":86400000,"fingerprint":"db7e43ce398a8d8c3893625fbc69d39f0ed427472b8777e293126e62d8c3db85","format":2,"function":"shop::pay","name":"pay","write":1,"state":"ended"}"#;
    let locks = LockManager::in_memory();
    for (key, result) in [
        ("order:1", ENDED),
        ("order:2", r#"{"mark":1,"state":"cleared"}"#),
        ("order:3", "damaged"),
    ] {
        let key = format!("{key}%distlock.mark");
        let mut lock = Lock::new(&key, "", SECOND);
        lock.save = Some(Save {
            result,
            keep: DAY,
            late: true,
        });
        locks.store().renew(&[lock], &|_, _| ()).await;
    }
    let Err(LockError::InDoubt { owner, since, .. }) = locks.scope(pay(1, 1200)).await else {
        panic!()
    };
    assert_eq!(
        (&*owner, since),
        (
            "web-1/3121",
            UNIX_EPOCH + Duration::from_secs(1_798_233_849)
        )
    );
    assert_eq!(locks.scope(pay(2, 1200)).await.unwrap(), 1200);
    assert!(matches!(
        locks.scope(pay(3, 1200)).await,
        Err(LockError::InDoubt { .. })
    ));
    clear_doubt(&locks, "order:3").await;
    assert_eq!(locks.scope(pay(3, 1200)).await.unwrap(), 1200);
}

/// Other processes assume that an attempt has ended once its at-most-once marker is older than the
/// marker's `ttl`. They compute the age as `keep` minus the marker's remaining lifetime.
#[tokio::test(start_paused = true)]
async fn another_process_never_mistakes_a_running_call_for_a_finished_one() {
    follow_tokio_clock(UNIX_EPOCH);
    let locks = LockManager::in_memory();
    let begin = tokio::time::Instant::now();
    let watch = async {
        let (store, lock) = (locks.store(), Lock::new("k%distlock.mark", "", SECOND));
        for _ in 0..600 {
            let text = store.result(lock).await.unwrap().unwrap();
            let mark: serde_json::Value = serde_json::from_str(&text).unwrap();
            let millis = |name: &str| Duration::from_millis(mark[name].as_u64().unwrap());
            let saved = store.status(lock).await.unwrap().result.unwrap();
            let remaining = saved
                .expires
                .unwrap()
                .duration_since(UNIX_EPOCH + begin.elapsed())
                .unwrap();
            let age = millis("keep").saturating_sub(remaining);
            let lease = distlock::Lease::current().unwrap().remaining();
            assert!(
                mark["state"] == "running" && age + lease <= millis("ttl"),
                "{text} after {age:?}"
            );
            assert!(remaining >= DAY, "the doubt would expire early: {text}");
            sleep(SECOND).await;
        }
        Ok::<_, LockError>(())
    };
    locks
        .lock("k")
        .idempotent(DAY)
        .name("work")
        .at_most_once()
        .run(watch)
        .await
        .unwrap();
}
