//! Tests that `Lease::spawn_blocking` keeps the lock held until its closure returns.

use std::time::Duration;

use distlock::test_util::TestStore;
use distlock::{Lease, LockError, LockManager, distributed_lock};
use futures_util::FutureExt;
use tracing::{Instrument, Subscriber, span};
use tracing_subscriber::layer::{Context, SubscriberExt};
use tracing_subscriber::registry::LookupSpan;
use tracing_subscriber::{Layer, Registry};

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

/// A guard with `min_hold` closes its caller's span when it is dropped.
#[tokio::test]
async fn a_closure_keeps_its_lock_if_the_subscriber_panics_while_its_guard_is_dropped() {
    struct PanicsOnClose;
    impl<S: Subscriber + for<'a> LookupSpan<'a>> Layer<S> for PanicsOnClose {
        fn on_close(&self, id: span::Id, context: Context<'_, S>) {
            let is_caller = context
                .metadata(&id)
                .is_some_and(|it| it.name() == "caller");
            assert!(!is_caller, "on purpose");
        }
    }

    let _subscriber = tracing::subscriber::set_default(Registry::default().with(PanicsOnClose));
    let locks = LockManager::in_memory();
    let request = locks.lock("k").ttl(LONG).min_hold(Duration::from_millis(1));
    let acquiring = request.acquire().instrument(tracing::info_span!("caller"));
    let guard = acquiring.await.unwrap();

    let (finish, finished) = std::sync::mpsc::channel::<()>();
    let closure = guard.lease().spawn_blocking(move || finished.recv());
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| drop(guard))).unwrap_err();

    let next = locks.lock("k").wait(Duration::from_millis(300)).acquire();
    assert!(next.await.unwrap_err().is_busy());

    finish.send(()).unwrap();
    closure.await.unwrap().unwrap();
    drop(locks.lock("k").wait(LONG).acquire().await.unwrap());
}
