//! Several locks at once: all or nothing.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use distlock::{LockError, LockEvent, LockEventKind, LockManager, MemoryStore};
use redis::cmd;

use crate::calls::{brisk, connect, redis_key};
use harness::eventually::eventually;
use harness::server::Server;

const ANOTHER: &str = "00000000-0000-4000-8000-000000000000/another-host/1";
const LONG: Duration = Duration::from_secs(60);

async fn names(server: &Server) -> Vec<String> {
    let mut names = server.keys().await;
    names.sort();
    names
}

#[tokio::test]
async fn a_lease_has_the_key_that_was_given_first() {
    // Users make the idempotency key for their payment provider from it. The key that sorts first may be that of an account.
    let guard = LockManager::in_memory().lock_all(["transfer:1", "account:8", "account:9"]).acquire().await.unwrap();
    assert_eq!(guard.lease().key(), "transfer:1");
}

#[tokio::test]
async fn one_that_is_held_leaves_all_the_others_free() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    server.set_for(&redis_key("b"), ANOTHER, LONG).await;
    let monitor = server.monitor().await;
    let outcome = manager.lock_all(["a", "b", "c"]).retry(2).backoff(brisk()).acquire().await;
    let Err(LockError::Busy { key, holder, attempts, .. }) = outcome else { panic!("{outcome:?}") };
    assert_eq!((key.as_str(), holder.as_str(), attempts), ("b", "another-host/1", 3));
    assert_eq!(names(&server).await, [redis_key("b")]);
    let sent = monitor.lines_with(&[]).await;
    assert!(!sent.iter().any(|line| line.to_lowercase().contains("\"set\"")), "nothing was set: {sent:#?}");
}

#[tokio::test]
async fn a_foreign_value_is_told_with_its_key() {
    let server = Server::start().await;
    let manager = connect(&server.url()).await;
    server.set(&redis_key("b"), "something else").await;
    server.query::<()>(cmd("RPUSH").arg(redis_key("c")).arg("x")).await.unwrap();
    for (keys, foreign) in [(["a", "b"], "b"), (["a", "c"], "c")] {
        let error = manager.lock_all(keys).acquire().await.unwrap_err();
        let LockError::ForeignValue { key, .. } = &error else { panic!("{error:?}") };
        assert_eq!(key, foreign, "{error}");
        assert!(!server.exists(&redis_key("a")).await);
    }
}

/// Waiting acquires one lock after the other first. Nobody has to hear of that.
#[tokio::test]
async fn listeners_hear_of_several_locks_as_the_function_has_them() {
    let heard = Arc::new(Mutex::new(Vec::<LockEvent>::new()));
    let listener = heard.clone();
    let builder = LockManager::builder().store(MemoryStore::new());
    let manager = builder.listener(move |event| listener.lock().unwrap().push(event.clone())).build().await.unwrap();
    let guard = manager.lock_all(["a", "b"]).fencing_token(true).wait(LONG).acquire().await.unwrap();
    let (token, fencing_token) = (guard.lease().token().to_owned(), guard.lease().fencing_token());
    drop(guard);
    let ended = |event: &LockEvent| matches!(event.kind, LockEventKind::Ended { .. });
    eventually("the end", || async { heard.lock().unwrap().iter().filter(|event| ended(event)).count() == 2 }).await;
    for event in heard.lock().unwrap().iter() {
        assert_eq!(event.token, token, "{event:?}");
        if let LockEventKind::Acquired { fencing_token: heard, .. } = event.kind {
            assert_eq!(heard, fencing_token);
        }
    }
}
