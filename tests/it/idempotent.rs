//! Idempotent calls: the function runs once, and every other call gets what it has returned.

mod faults;
mod identity;
mod shapes;
mod topologies;
mod waiting;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use distlock::{LockError, LockManager, LockRequest};

use crate::calls::{Call, Failure, asked, connect, is_freed, redis_key, warm_up};
use harness::eventually::{eventually, soon};
use harness::server::Server;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
const LONG: Duration = Duration::from_secs(60);

/// The name of a saved result on the server.
fn result_of(key: &str) -> String {
    format!("{}:result", redis_key(key))
}

/// Work that counts how often it was done.
#[derive(Clone, Default)]
struct Work(Arc<AtomicU32>);

impl Work {
    /// Does the work, and returns how often it was done by now.
    async fn once_more(self) -> Result<u32, LockError> {
        tokio::task::yield_now().await;
        Ok(self.0.fetch_add(1, Ordering::SeqCst) + 1)
    }

    fn times(&self) -> u32 {
        self.0.load(Ordering::SeqCst)
    }
}

async fn pay(request: LockRequest, work: &Work) -> Result<u32, LockError> {
    request.idempotent(DAY).run(work.clone().once_more()).await
}

#[tokio::test]
async fn work_is_done_once_and_its_result_is_returned_again() {
    let server = Server::start().await;
    let (one, other, work) = (connect(&server.url()).await, connect(&server.url()).await, Work::default());
    for manager in [&one, &other, &one] {
        assert_eq!(pay(manager.lock("k"), &work).await.unwrap(), 1);
    }
    assert_eq!(work.times(), 1);
    assert_eq!(server.keys().await, [result_of("k")]);
    let left = server.pttl(&result_of("k")).await;
    assert!(left > 86_000_000 && left <= 86_400_000, "a result is kept for its time: {left} ms");
}

#[tokio::test]
async fn a_repeated_call_asks_once_and_takes_no_lock() {
    let server = Server::start().await;
    let (manager, work) = (connect(&server.url()).await, Work::default());
    warm_up(&manager).await;
    pay(manager.lock("k"), &work).await.unwrap();
    pay(manager.lock("k").wait(LONG), &work).await.unwrap();
    let monitor = server.monitor().await;
    pay(manager.lock("k"), &work).await.unwrap();
    assert_eq!(asked(&monitor, "k").await.len(), 1, "{:?}", asked(&monitor, "k").await);
}

#[tokio::test]
async fn another_request_with_the_same_key_gets_no_result() {
    let manager = LockManager::in_memory();
    let pay = async |amount: u32| -> Result<u32, LockError> {
        manager.lock("k").idempotent(DAY).fingerprint(&("eur", amount)).run(async { Ok(amount) }).await
    };
    assert_eq!(pay(100).await.unwrap(), 100);
    assert_eq!(pay(100).await.unwrap(), 100);
    let error = pay(200).await.unwrap_err();
    assert!(matches!(&error, LockError::DifferentRequest { key, .. } if key == "k"));
    assert!(!error.to_string().contains("100"), "the amount is nothing for a log: {error}");
}
