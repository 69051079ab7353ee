//! Tests calls that run without a Tokio runtime, and calls that move between runtimes.

use std::time::Duration;

use distlock::LockManager;
use futures_util::FutureExt;
use tokio::runtime::Builder;

#[test]
fn a_retrying_call_survives_the_shutdown_of_its_runtime() {
    let (locks, runtime) = (LockManager::in_memory(), || {
        Builder::new_current_thread().enable_all().build().unwrap()
    });
    let guard = runtime().block_on(locks.lock("k").acquire()).unwrap();
    let mut call = locks.lock("k").retry(100).acquire().boxed();
    assert!(
        runtime()
            .block_on(async { call.as_mut().now_or_never() })
            .is_none()
    );
    drop(guard);
    drop(runtime().block_on(call).unwrap());
}

#[test]
fn the_memory_store_needs_no_runtime() {
    let locks = LockManager::in_memory();
    let guard = locks.lock("k").acquire().now_or_never().unwrap().unwrap();
    assert!(!matches!(
        locks.lock("k").retry(3).acquire().now_or_never(),
        Some(Ok(_))
    ));
    locks.shutdown(Duration::ZERO).now_or_never();
    drop(guard);
    assert!(locks.lock("l").acquire().now_or_never().unwrap().is_err());
}
