//! `Lease::spawn_blocking` keeps the lock until its closure ends.

use std::pin::pin;
use std::time::Duration;

use distlock::test_util::TestStore;
use distlock::{Lease, LockError, LockManager, distributed_lock};
use futures_util::FutureExt;
use harness::eventually::soon;
use harness::server::Server;

use crate::calls::{Body, sees_renewals};
use crate::fixture::{Fixture, LONG, connect, on_stores};

on_stores!([memory, redis, postgres], [a_dropped_call_keeps_its_locks, a_result_is_saved_while_the_closure_runs]);

fn block(lease: &Lease, body: Body) -> impl Future<Output = Result<(), LockError>> + use<> {
    let runtime = tokio::runtime::Handle::current();
    lease.spawn_blocking(move || runtime.block_on(body.future(Ok::<_, ()>(()))).unwrap())
}

#[distributed_lock(key = "outer", global)]
#[distributed_lock(key = "k", global, lease = lease)]
async fn render(body: Body) -> Result<(), LockError> {
    block(&lease, body).await
}

async fn a_dropped_call_keeps_its_locks(store: &Fixture) {
    let body = Body::default();
    body.drop_midway(render(body.clone())).await;
    let mut shutdown = pin!(store.locks.shutdown(LONG));
    // Without the closure, the shutdown would return as soon as both locks are free.
    assert!(tokio::time::timeout(Duration::from_millis(200), &mut shutdown).await.is_err());
    assert!(store.is_locked("k").await && store.is_locked("outer").await);
    body.finish();
    shutdown.await;
    assert!(!store.is_locked("k").await && !store.is_locked("outer").await);
}

async fn a_result_is_saved_while_the_closure_runs(store: &Fixture) {
    #[distributed_lock(key = "k", global, idempotent = "1h", lease = lease)]
    async fn start(body: Body, receipt: u32) -> Result<u32, LockError> {
        drop(block(&lease, body));
        Ok(receipt)
    }
    let body = Body::default();
    assert_eq!(soon("the call", start(body.clone(), 1)).await.unwrap(), 1);
    assert_eq!(store.other.scope(start(body.clone(), 2)).await.unwrap(), 1);
    assert!(store.is_locked("k").await);
    body.finish();
    store.is_freed("k").await;
}

#[tokio::test]
async fn the_lock_is_renewed_after_its_guard_is_gone() {
    let (server, body) = (Server::start().await, Body::default());
    let guard = connect(&server.url()).await.lock("k").ttl(Duration::from_secs(10)).acquire().await.unwrap();
    let closure = block(guard.lease(), body.clone());
    guard.release().await.unwrap();
    sees_renewals(&server, "k", 1).await;
    body.finish();
    closure.await.unwrap();
}

#[tokio::test]
async fn no_closure_starts_after_the_release() {
    let guard = LockManager::in_memory().lock("k").acquire().await.unwrap();
    let lease = guard.lease().clone();
    guard.release().await.unwrap();
    assert!(lease.spawn_blocking(|| ()).await.unwrap_err().is_lost());
}

#[tokio::test]
async fn a_panic_reaches_the_caller_and_frees_the_lock() {
    let store = Fixture::memory().await;
    let guard = store.locks.lock("k").acquire().await.unwrap();
    let closure = guard.lease().spawn_blocking::<_, ()>(|| panic!("in the closure"));
    drop(guard);
    let panic = std::panic::AssertUnwindSafe(closure).catch_unwind().await.unwrap_err();
    assert_eq!(panic.downcast_ref(), Some(&"in the closure"));
    store.is_freed("k").await;
}

#[tokio::test]
async fn an_outage_does_not_hold_back_the_result() {
    #[distributed_lock(key = "k", global, ttl = "10m", idempotent = "1h", lease = lease)]
    async fn start(store: &TestStore, body: Body) -> Result<u32, LockError> {
        drop(block(&lease, body));
        store.fail(u32::MAX);
        Ok(7)
    }
    let (store, body) = (TestStore::new(), Body::default());
    let locks = LockManager::builder().store(store.clone()).build().await.unwrap();
    let returned = tokio::time::timeout(LONG, locks.scope(start(&store, body.clone()))).await;
    body.finish();
    assert!(matches!(returned, Ok(Ok(7))), "{returned:?}");
}
