//! Tests a custom store that wraps the Redis store and forwards only what a plain lock needs.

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
