//! Tests that `Lease::spawn_blocking` keeps the lock held until its closure returns.

use distlock::test_util::TestStore;
use distlock::{Lease, LockError, LockManager, distributed_lock};
use futures_util::FutureExt;

use crate::calls::Body;
use crate::fixture::{Fixture, LONG};

fn block(lease: &Lease, body: Body) -> impl Future<Output = Result<(), LockError>> + use<> {
    let runtime = tokio::runtime::Handle::current();
    lease.spawn_blocking(move || runtime.block_on(body.future(Ok::<_, ()>(()))).unwrap())
}

#[tokio::test]
async fn spawn_blocking_fails_after_the_lock_is_released() {
    let guard = LockManager::in_memory().lock("k").acquire().await.unwrap();
    let lease = guard.lease().clone();
    guard.release().await.unwrap();
    assert!(lease.spawn_blocking(|| ()).await.unwrap_err().is_lost());
}

#[tokio::test]
async fn a_panic_reaches_the_caller_and_frees_the_lock() {
    let store = Fixture::memory().await;
    let guard = store.locks.lock("k").acquire().await.unwrap();
    let closure = guard
        .lease()
        .spawn_blocking::<_, ()>(|| panic!("in the closure"));
    drop(guard);
    let panic = std::panic::AssertUnwindSafe(closure)
        .catch_unwind()
        .await
        .unwrap_err();
    assert_eq!(panic.downcast_ref(), Some(&"in the closure"));
    store.until_free("k").await;
}

#[tokio::test]
async fn a_call_returns_its_result_during_a_store_outage_while_a_blocking_closure_still_runs() {
    #[distributed_lock(key = "k", global, ttl = "10m", idempotent = "1h", skip(store, body), lease = lease)]
    async fn start(store: &TestStore, body: Body) -> Result<u32, LockError> {
        drop(block(&lease, body));
        store.fail(u32::MAX);
        Ok(7)
    }
    let (store, body) = (TestStore::new(), Body::default());
    let locks = LockManager::builder()
        .store(store.clone())
        .build()
        .await
        .unwrap();
    let returned = tokio::time::timeout(LONG, locks.scope(start(&store, body.clone()))).await;
    body.finish();
    assert!(matches!(returned, Ok(Ok(7))), "{returned:?}");
}
