//! Acquiring, renewing and releasing on a single server.

use std::time::Duration;

use harness::server::Server;
use redis::cmd;

use super::*;
use crate::FencingToken;
use crate::store::LockMode;

#[tokio::test]
async fn a_lock_that_nobody_waits_for_costs_two_requests() {
    let server = Server::start().await;
    let (store, token) = (store(&server.url()).await, token());
    granted(&*store, &[lock("warm", &token)]).await;
    released_one(&*store, lock("warm", &token)).await.unwrap();
    let before = server.calls().await;
    granted(&*store, &[lock("k", &token)]).await;
    assert_eq!(server.get("lock:{k}").await.unwrap(), format!("{token}/test/"));
    let released = released_one(&*store, lock("k", &token)).await.unwrap();
    assert_eq!(released, Released { held: true, settled: true });
    let after = server.calls().await;
    let more = |name: &str| after.get(name).unwrap_or(&0) - before.get(name).unwrap_or(&0);
    assert_eq!((more("set"), more("evalsha"), more("eval"), more("pttl")), (1, 1, 0, 0));
}

#[tokio::test]
async fn a_refusal_names_the_holder() {
    let server = Server::start().await;
    let (store, ours, theirs) = (store(&server.url()).await, token(), token());
    granted(&*store, &[lock("k", &theirs)]).await;
    assert_eq!(refused(&*store, &[lock("k", &ours)]).await, (0, "test".to_owned()));
    assert!(!released_one(&*store, lock("k", &ours)).await.unwrap().held);
    // The same token again starts the lease again.
    granted(&*store, &[Lock { ttl: TTL * 2, ..lock("k", &theirs) }]).await;
    assert!(server.pttl("lock:{k}").await > 31_000);
}

#[tokio::test]
async fn batches_have_an_answer_for_each_lock() {
    let server = Server::start().await;
    let (store, ours, theirs) = (store(&server.url()).await, token(), token());
    let keys: Vec<_> = (0..20).map(|number| format!("k{number}")).collect();
    let is_shared = |number: usize| number.is_multiple_of(4);
    let locks = keys.iter().enumerate().map(|(number, key)| Lock {
        mode: if is_shared(number) { LockMode::Read } else { LockMode::Exclusive },
        ..lock(key, &ours)
    });
    let locks: Vec<_> = locks.collect();
    for (number, one) in locks.iter().enumerate() {
        let token = if number % 3 == 0 { &theirs } else { &ours };
        granted(&*store, &[Lock { token, ..*one }]).await;
    }
    for (number, renewed) in renewed(&*store, &locks).await.into_iter().enumerate() {
        assert_eq!(renewed.unwrap() == Renewed::Extended, number % 3 != 0, "{number}");
    }
    for (number, released) in released(&*store, &locks).await.into_iter().enumerate() {
        assert_eq!(released.unwrap().held, number % 3 != 0, "{number}");
    }
    assert_eq!(server.dbsize().await, 7);
}

#[tokio::test]
async fn several_locks_are_acquired_together_or_not_at_all() {
    let server = Server::start().await;
    let (store, ours, theirs) = (store(&server.url()).await, token(), token());
    granted(&*store, &[lock("b", &theirs)]).await;
    let locks = ["a", "b", "c"].map(|key| Lock { fenced: true, ..lock(key, &ours) });
    assert_eq!(refused(&*store, &locks).await.0, 1);
    assert_eq!(server.dbsize().await, 1);
    released_one(&*store, lock("b", &theirs)).await.unwrap();
    let token = granted(&*store, &locks).await.fencing_token.unwrap();
    // The same tokens again: all leases start again.
    assert!(granted(&*store, &locks).await.fencing_token.unwrap() > token);
    assert!(released(&*store, &locks).await.into_iter().all(|released| released.unwrap().held));
}

#[tokio::test]
async fn what_is_no_lock_is_left_as_it_is() {
    let server = Server::start().await;
    let (store, ours) = (store(&server.url()).await, token());
    server.set("lock:{b}", "something else").await;
    server.query::<()>(cmd("RPUSH").arg("lock:{c}").arg("x")).await.unwrap();
    for (keys, index) in [(["a", "b"], 1), (["c", "a"], 0)] {
        let error = store.acquire(&keys.map(|key| lock(key, &ours))).await.unwrap_err();
        assert!(error.is_foreign() && error.index() == index, "{error}");
        let error = store.acquire(&[lock(keys[index], &ours)]).await.unwrap_err();
        assert!(error.is_foreign() && !error.to_string().is_empty(), "{error}");
        assert!(!released_one(&*store, lock(keys[index], &ours)).await.unwrap().held);
    }
    assert_eq!(server.dbsize().await, 2);
}

#[tokio::test]
async fn fencing_tokens_are_far_apart_and_above_all_that_the_store_has_seen() {
    let server = Server::start().await;
    let store = store(&server.url()).await;
    let next = async |key: &str| {
        let token = token();
        let fencing_token = granted(&*store, &[Lock { fenced: true, ..lock(key, &token) }]).await.fencing_token;
        released_one(&*store, lock(key, &token)).await.unwrap();
        fencing_token.unwrap().get()
    };
    let mut last = next("k").await;
    for _ in 0..50 {
        let token = next("k").await;
        assert!(token >= last + FencingToken::STEP, "{token} after {last}");
        last = token;
    }
    // The tokens of one lock are an hour ahead of the clock, and then the server forgets them.
    let ahead = last + 3_600_000_000;
    server.set_for("lock:{k}:fence", &ahead.to_string(), Duration::from_secs(60)).await;
    let seen = next("k").await;
    assert!(seen >= ahead + FencingToken::STEP);
    server.query::<()>(&cmd("FLUSHALL")).await.unwrap();
    assert!(next("k").await >= seen + FencingToken::STEP);
}

#[tokio::test]
async fn replicas_confirm_a_lock_or_it_is_released() {
    let server = Server::start().await;
    let settings = StoreConfig { replica_acks: 1, ..config() };
    let (store, ours) = (store_with(&server.url(), settings).await, token());
    let quick = Lock { timeout: Duration::from_millis(400), ..lock("k", &ours) };
    let error = store.acquire(&[quick]).await.unwrap_err();
    assert!(error.is_transient() && !error.is_unanswered() && error.to_string().contains("0 of 1 replicas"), "{error}");
    assert_eq!(server.dbsize().await, 0);
}
