//! Nested calls that need more than the calling function has: further keys, or a fencing token.

use std::future::pending;

use distlock::test_util::TestStore;
use distlock::{FencingToken, Lease, LockError, LockManager, LostReason, distributed_lock};
use harness::eventually::soon;
use harness::server::Server;

use crate::calls::{hours_ahead, redis_key};
use crate::fixture::{Fixture, LONG, connect, on_stores};

on_stores!(
    [memory, redis, cluster, redlock, postgres],
    [
        added_keys_are_locked_for_the_nested_call,
        a_busy_added_key_leaves_the_outer_lock,
        keys_may_come_from_two_outer_calls,
        nested_tokens_are_ordered_with_those_of_other_holders,
        a_lost_lock_gets_no_token,
    ]
);

mod results {
    use super::*;

    on_stores!([memory, redis, postgres], [are_saved_under_a_held_or_an_added_key]);

    async fn are_saved_under_a_held_or_an_added_key(store: &Fixture) {
        for keys in [["held", "added"], ["added", "held"]] {
            let pay = |locks: &LockManager, receipt: u32| {
                locks.lock_all(keys).idempotent(LONG).run(async move { Ok::<_, LockError>(receipt) })
            };
            let twice = under("held", async |_| Ok((pay(&store.locks, 1).await?, pay(&store.locks, 2).await?)));
            assert_eq!(twice.await.unwrap(), (1, 1));
            assert_eq!(pay(&store.other, 3).await.unwrap(), 1);
            store.is_freed("added").await;
        }
    }
}

#[distributed_lock(key = key, lease = lease)]
async fn under<T>(key: &str, work: impl AsyncFnOnce(Lease) -> Result<T, LockError>) -> Result<T, LockError> {
    work(lease).await
}

#[distributed_lock(keys = keys, wait = LONG, fencing_token = token)]
async fn token_of(keys: &[&str]) -> Result<FencingToken, LockError> {
    Ok(token)
}

async fn added_keys_are_locked_for_the_nested_call(store: &Fixture) {
    let outer = under("b", async |_| {
        let nested = async { Ok::<_, LockError>(store.is_locked("a").await && store.is_locked("c").await) };
        assert!(store.locks.lock_all(["a", "b", "c"]).run(nested).await?);
        store.is_freed("a").await;
        store.is_freed("c").await;
        Ok(store.is_locked("b").await)
    });
    assert!(outer.await.unwrap(), "the outer call keeps its lock");
    store.is_freed("b").await;
}

async fn a_busy_added_key_leaves_the_outer_lock(store: &Fixture) {
    let _held = store.other.lock("a").acquire().await.unwrap();
    let outer = under("b", async |_| {
        let nested = store.locks.lock_all(["a", "b"]).run(async { Ok(()) }).await;
        assert!(matches!(&nested, Err(LockError::Busy { key, .. }) if key == "a"), "{nested:?}");
        Ok(store.is_locked("b").await)
    });
    assert!(outer.await.unwrap());
}

async fn keys_may_come_from_two_outer_calls(store: &Fixture) {
    let token = under("a", async |_| under("b", async |_| token_of(&["a", "b"]).await).await).await.unwrap();
    assert!(store.other.scope(token_of(&["a"])).await.unwrap() > token);
}

async fn nested_tokens_are_ordered_with_those_of_other_holders(store: &Fixture) {
    let before = store.other.scope(token_of(&["a", "b"])).await.unwrap();
    let outer = under("b", async |_| {
        Ok([token_of(&["b"]).await?, token_of(&["b"]).await?, token_of(&["a", "b"]).await?, token_of(&["b"]).await?])
    });
    let [first, second, both, last] = outer.await.unwrap();
    assert!(
        before < first && first == second && second < both && both == last,
        "{before} {first} {second} {both} {last}"
    );
    for key in ["a", "b"] {
        assert!(store.other.scope(token_of(&[key])).await.unwrap() > both);
    }
}

async fn a_lost_lock_gets_no_token(store: &Fixture) {
    let outer = under("a", async |lease| {
        store.delete("a", &lease).await;
        let _successor = store.other.lock("a").wait(LONG).acquire().await?;
        Err::<(), _>(token_of(&["a"]).await.unwrap_err())
    });
    assert!(matches!(outer.await, Err(LockError::Lost { reason: LostReason::Gone, .. })));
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
