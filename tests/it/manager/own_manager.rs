//! Tests an application that keeps its lock manager in its own state instead of installing it
//! globally.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, SystemTime};

use distlock::test_util::{TestStore, follow_tokio_clock};
use distlock::{LockError, LockManager, distributed_lock, once, scheduled};

struct App {
    locks: LockManager,
    charges: AtomicU32,
}

impl App {
    fn new(locks: LockManager) -> Arc<App> {
        let charges = AtomicU32::new(0);
        Arc::new(App { locks, charges })
    }

    fn on(store: &TestStore) -> Arc<App> {
        App::new(
            LockManager::builder()
                .store(store.clone())
                .build_lazy()
                .unwrap(),
        )
    }

    #[once(key = "order:<id>", manager = self.locks, recover = self.find(), settle = "20s", idempotent = "24h", skip(self))]
    async fn pay(self: Arc<Self>, id: u64) -> Result<u32, LockError> {
        tokio::task::yield_now().await;
        reenter(id).await?;
        Ok(self.charges.fetch_add(1, Ordering::Relaxed) + 1)
    }

    async fn find(&self) -> Result<Option<u32>, LockError> {
        is_held_in(&self.locks).await?;
        Ok(Some(self.charges.load(Ordering::Relaxed)).filter(|charges| *charges > 0))
    }

    #[scheduled(key = "report", every = "1h", manager = self.locks)]
    async fn report(self: Arc<Self>) -> Result<(), LockError> {
        let is_held = is_held_in(&self.locks).await?;
        self.charges.fetch_add(is_held.into(), Ordering::Relaxed);
        Ok(())
    }
}

/// Locks the same key as `pay`. When `pay` calls this function, the call only succeeds if it
/// inherits `pay`'s lock manager and reenters the lock.
#[distributed_lock(key = "order:<id>")]
async fn reenter(id: u64) -> Result<(), LockError> {
    Ok(())
}

/// Acquires a lock without specifying a lock manager, and returns whether `locks` sees that lock as
/// held.
#[distributed_lock(key = "nested", global)]
async fn is_held_in(locks: &LockManager) -> Result<bool, LockError> {
    Ok(locks.status("nested").await?.is_held())
}

#[tokio::test]
async fn a_nested_call_uses_the_manager_of_its_innermost_caller() {
    let (outer, inner) = (LockManager::in_memory(), LockManager::in_memory());
    let nested = outer.lock("a").run(inner.lock("b").run(is_held_in(&inner)));
    assert!(nested.await.unwrap());
    let alone = is_held_in(&inner).await;
    assert!(matches!(alone, Err(LockError::NotInstalled)), "{alone:?}");
}

#[tokio::test]
async fn a_scoped_manager_takes_precedence_over_the_callers_manager() {
    let (scoped, own) = (LockManager::in_memory(), LockManager::in_memory());
    let nested = scoped.scope(own.lock("a").run(is_held_in(&scoped)));
    assert!(nested.await.unwrap());
}

#[tokio::test]
async fn a_call_finishing_in_the_background_still_passes_its_manager_to_nested_calls() {
    let app = App::new(LockManager::in_memory());
    let mut call = Box::pin(app.clone().pay(1));
    assert!(futures_util::poll!(&mut call).is_pending());
    drop(call);
    assert_eq!(app.pay(1).await.unwrap(), 1);
}

#[tokio::test(start_paused = true)]
async fn the_applications_manager_is_still_usable_after_a_simulated_crash() {
    follow_tokio_clock(SystemTime::now());
    let store = TestStore::new();
    let app = App::on(&store);
    store.crash(|_| app.clone().pay(1)).await;
    assert!(app.locks.doubt("order:1").await.unwrap().is_some());
    assert_eq!(app.clone().pay(1).await.unwrap(), 1);

    let request = || {
        app.locks
            .lock("k")
            .idempotent(Duration::from_secs(60))
            .name("work")
            .at_most_once()
    };
    store
        .crash(|_| request().run(async { Ok::<_, LockError>(1) }))
        .await;
    let retry = request().run(async { Ok(2) }).await;
    assert!(matches!(retry, Err(LockError::InDoubt { .. })), "{retry:?}");
}

#[tokio::test]
#[should_panic = "a lock manager on another store"]
async fn crash_panics_if_the_call_uses_another_store() {
    let app = App::on(&TestStore::new());
    TestStore::new().crash(|_| app.pay(1)).await;
}

#[tokio::test(start_paused = true)]
async fn the_same_job_can_be_fired_manually_in_a_test_and_run_by_the_scheduler() {
    follow_tokio_clock(SystemTime::now());
    let store = TestStore::new();
    let app = App::on(&store);
    let status = store.fire("report", app.clone().report()).await.unwrap();
    assert_eq!(status.last_error, None);
    assert_eq!(app.charges.load(Ordering::Relaxed), 1);

    let job = tokio::spawn(app.clone().report());
    tokio::time::sleep(Duration::from_mins(61)).await;
    job.abort();
    assert_eq!(app.charges.load(Ordering::Relaxed), 2);
}

#[tokio::test]
#[ignore = "races a clock"]
async fn fire_waits_in_real_time_for_a_job_that_is_due_soon() {
    follow_tokio_clock(SystemTime::UNIX_EPOCH + Duration::from_secs(3_590));
    let store = TestStore::new();
    assert!(
        store
            .fire("report", App::on(&store).report())
            .await
            .is_some()
    );
}

#[tokio::test]
#[should_panic = "start_paused = true"]
async fn fire_panics_instead_of_waiting_for_hours() {
    follow_tokio_clock(SystemTime::UNIX_EPOCH + Duration::from_secs(1));
    let store = TestStore::new();
    store.fire("report", App::on(&store).report()).await;
}

#[tokio::test(start_paused = true)]
#[should_panic = "the job's lock manager uses a different store"]
async fn fire_panics_if_the_job_uses_another_store() {
    follow_tokio_clock(SystemTime::now());
    let app = App::new(LockManager::in_memory());
    TestStore::new().fire("report", app.report()).await;
}
