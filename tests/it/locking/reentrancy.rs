//! Tests nested calls that have several keys, and deeply nested calls.

use std::future::pending;

use distlock::test_util::TestStore;
use distlock::{Lease, LockError, LockManager, LostReason, Mode, distributed_lock};
use harness::eventually::soon;

#[distributed_lock(key = key, lease = lease)]
async fn under<T>(
    key: &str,
    work: impl AsyncFnOnce(Lease) -> Result<T, LockError>,
) -> Result<T, LockError> {
    work(lease).await
}

#[tokio::test]
async fn a_nested_reader_cannot_write_while_another_reader_is_running() {
    let locks = LockManager::in_memory();
    let both = || locks.lock_all(["prices", "stock"]);
    let read = || locks.lock("prices").mode(Mode::Read);
    let reader = read().run(pending::<Result<(), LockError>>());
    let writer = read().run(both().run(async { Ok::<_, LockError>(()) }));

    let calls = both().run(async {
        tokio::select! {
            biased;
            read = reader => read,
            written = writer => written,
        }
    });
    let error = calls.await.unwrap_err();
    assert!(
        matches!(error, LockError::UpgradeNotSupported { .. }),
        "{error}"
    );
}

#[tokio::test]
async fn the_outer_call_keeps_running_if_a_lock_held_only_by_a_nested_call_is_lost() {
    let store = TestStore::new();
    let locks = LockManager::builder()
        .store(store.clone())
        .build()
        .await
        .unwrap();
    let nested = locks.lock_all(["a", "b"]).run(async {
        store.lose("b");
        pending::<Result<(), LockError>>().await
    });
    let nested = soon(
        "the call",
        locks.scope(under("a", async |_| Ok(nested.await))),
    )
    .await
    .unwrap();
    assert!(
        matches!(&nested, Err(LockError::Lost { key, .. }) if key == "b"),
        "{nested:?}"
    );
}

#[tokio::test]
async fn a_read_lock_does_not_stop_a_nested_call_from_reentering_an_outer_write_lock() {
    let locks = LockManager::in_memory();
    let innermost = locks
        .lock_all(["a", "b"])
        .run(async { Ok::<_, LockError>(7) });
    let reader = locks.lock("a").mode(Mode::Read).run(innermost);
    assert_eq!(locks.lock_all(["a", "b"]).run(reader).await.unwrap(), 7);
}

/// A type that is about as large as the arguments of a handler that takes a parsed request.
type Large = [u64; 512];

macro_rules! nest {
    ($outer:ident, $inner:ident) => {
        #[distributed_lock(key = format!("{}:{}", stringify!($outer), large[0]))]
        async fn $outer(large: Large) -> Result<u64, LockError> {
            let result = $inner(large).await?;
            Ok(result + large[0])
        }
    };
}

#[allow(
    clippy::large_types_passed_by_value,
    reason = "that is what is tried out"
)]
async fn innermost(large: Large) -> Result<u64, LockError> {
    tokio::task::yield_now().await;
    Ok(large[0])
}

nest!(seventh, innermost);
nest!(sixth, seventh);
nest!(fifth, sixth);
nest!(fourth, fifth);
nest!(third, fourth);
nest!(second, third);
nest!(outermost, second);

/// A Tokio worker has a 2 MiB stack. If the calls need more than that, the stack overflows and the
/// test process aborts.
#[test]
fn seven_nested_calls_with_large_arguments_run_on_an_ordinary_stack() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap();
    let locks = LockManager::in_memory();
    let call = runtime.spawn(async move { locks.scope(outermost([1; 512])).await });
    assert_eq!(runtime.block_on(call).unwrap().unwrap(), 8);
}

#[tokio::test(start_paused = true)]
async fn a_nested_lease_reports_the_outer_loss_after_its_own_keys_are_released() {
    let locks = LockManager::in_memory();
    let mut lease = None;
    let nested = locks.lock_all(["a", "b"]).run(async {
        lease = Lease::current();
        pending::<Result<(), LockError>>().await
    });

    let second = std::time::Duration::from_secs(1);
    let outer = locks.lock("a").max_hold(3 * second).run(nested);
    outer.await.unwrap_err();
    tokio::time::sleep(second).await;

    let Err(LockError::Lost { reason, .. }) = lease.unwrap().ensure_held() else {
        panic!("the lease is still held");
    };
    assert_eq!(reason, LostReason::HeldTooLong);
}
