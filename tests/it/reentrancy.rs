//! Nested calls that need more than the calling function has: further keys, or a fencing token.

use std::future::pending;

use distlock::test_util::TestStore;
use distlock::{FencingToken, Lease, LockError, LockManager, distributed_lock};
use harness::eventually::soon;
use harness::server::Server;

use crate::calls::{hours_ahead, redis_key};
use crate::fixture::{LONG, connect};

#[distributed_lock(key = key, lease = lease)]
async fn under<T>(key: &str, work: impl AsyncFnOnce(Lease) -> Result<T, LockError>) -> Result<T, LockError> {
    work(lease).await
}

#[distributed_lock(keys = keys, wait = LONG, fencing_token = token)]
async fn token_of(keys: &[&str]) -> Result<FencingToken, LockError> {
    Ok(token)
}

#[tokio::test]
async fn a_lagging_key_catches_up_with_the_token() {
    for (ahead, behind) in [("a", "b"), ("b", "a")] {
        let (server, last) = (Server::start().await, hours_ahead());
        server.set(&format!("{}:fence", redis_key(ahead)), &last.to_string()).await;
        let nested = under("b", async |_| token_of(&["a", "b"]).await);
        let token = connect(&server.url()).await.scope(nested).await.unwrap();
        let next = connect(&server.url()).await.scope(token_of(&[behind])).await.unwrap();
        assert!(last < token.get() && token < next, "{last} {token} {next}");
    }
}

#[tokio::test]
async fn losing_an_added_key_stops_only_the_nested_call() {
    let store = TestStore::new();
    let locks = LockManager::builder().store(store.clone()).build().await.unwrap();
    let nested = locks.lock_all(["a", "b"]).run(async {
        store.lose("b");
        pending::<Result<(), LockError>>().await
    });
    let nested = soon("the call", locks.scope(under("a", async |_| Ok(nested.await)))).await.unwrap();
    assert!(matches!(&nested, Err(LockError::Lost { key, .. }) if key == "b"), "{nested:?}");
}

#[tokio::test]
async fn the_mode_of_the_call_with_all_keys_counts() {
    let locks = LockManager::in_memory();
    let innermost = locks.lock_all(["a", "b"]).run(async { Ok::<_, LockError>(7) });
    let reader = locks.lock("a").mode(distlock::Mode::Read).run(innermost);
    assert_eq!(locks.lock_all(["a", "b"]).run(reader).await.unwrap(), 7);
}
