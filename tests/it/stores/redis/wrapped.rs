//! Tests a custom store that wraps the Redis store and forwards only some of its methods.

use distlock::store::{
    Acquired, Answer, Boxed, Lock, Released, Renewed, Store, StoreError, Unsupported,
};

use super::*;

#[derive(Debug)]
struct Wrapper {
    inner: Arc<dyn Store>,
}

impl Store for Wrapper {
    harness::forward_store!(inner: capabilities, connect, check, acquire, renew, release);
    harness::forward_store!(inner: result, replace_result);
}

#[tokio::test]
async fn a_new_leader_candidate_lets_existing_standbys_go_first() {
    let server = Server::start().await;
    let inner = connect(&server.url()).await.store();
    let builder = LockManager::builder().store(Wrapper { inner });
    let locks = builder.command_timeout(LONG).build().await.unwrap();

    let begin = Instant::now();
    let campaign = locks.lock("k").lead(|_| async { begin.elapsed() });
    let delay = Box::pin(campaign).await.unwrap().unwrap();
    assert!(delay.as_millis() >= 900, "{delay:?}");
}

/// A result appears between the call's two requests, as it does if the second one reaches a promoted
/// replica on which another call has finished.
#[tokio::test]
async fn a_function_does_not_start_on_a_server_that_has_its_result() {
    let (server, promoted) = (Server::start().await, Server::start().await);
    let finished = confirmation::charge(connect(&promoted.url()).await.lock("k")).await;
    assert_eq!(finished.unwrap(), 7);
    let result = promoted.get(&result_of("k")).await.unwrap();

    let proxy = Proxy::start(&server).await;
    let inner = connect(&proxy.url()).await.store();
    let locks = base_builder().store(Wrapper { inner }).build().await;
    let locks = locks.unwrap();
    confirmation::charge(locks.lock("first")).await.unwrap();

    proxy.hold(Way::Replies);
    let call = tokio::spawn(confirmation::not_started(locks.lock("k")));
    eventually("the lock", async || server.exists(&redis_key("k")).await).await;
    server.set_for(&result_of("k"), &result, LONG).await;
    proxy.pass();
    assert!(call.await.unwrap().is_transient());
}
