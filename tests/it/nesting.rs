//! Calls inside of a body that holds the same lock.

use distlock::{LockError, LockManager, distributed_lock};

use crate::calls::Failure;
use harness::eventually::soon;

/// As large as the arguments of a handler with a parsed request.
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

#[allow(clippy::large_types_passed_by_value, reason = "that is what is tried out")]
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

/// A worker of Tokio's has a stack of 2 MiB. Where that is too small, this ends the process.
#[test]
fn seven_nested_calls_with_large_arguments_run_on_an_ordinary_stack() {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
    let locks = LockManager::in_memory();
    let call = runtime.spawn(async move { locks.scope(outermost([1; 512])).await });
    assert_eq!(runtime.block_on(call).unwrap().unwrap(), 8);
}

#[tokio::test]
async fn a_nested_call_finds_the_outer_one_that_has_all_its_keys() {
    let manager = LockManager::in_memory();
    let (middle, inner) = (manager.clone(), manager.clone());
    let both = async move { inner.lock_all(["a", "b"]).run(async { Ok::<_, Failure>(()) }).await };
    let one = async move { middle.lock("a").run(both).await };
    soon("the calls", manager.lock_all(["a", "b"]).run(one)).await.unwrap();
}
