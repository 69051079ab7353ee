//! Tests that an idempotent function runs once, and that every other call receives its result.

mod faults;
mod identity;
mod shapes;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use distlock::{LockError, LockManager, LockRequest};
use harness::eventually::soon;

use crate::calls::Failure;

const DAY: Duration = Duration::from_hours(24);

/// A fake task that counts how many times it has run.
#[derive(Clone, Default)]
struct Work(Arc<AtomicU32>);

impl Work {
    /// Does the work, and returns how many times it has run so far.
    async fn once_more(self) -> Result<u32, LockError> {
        tokio::task::yield_now().await;
        Ok(self.0.fetch_add(1, Ordering::SeqCst) + 1)
    }

    fn times(&self) -> u32 {
        self.0.load(Ordering::SeqCst)
    }
}

async fn pay(request: LockRequest, work: &Work) -> Result<u32, LockError> {
    request
        .idempotent(DAY)
        .name("work")
        .run(work.clone().once_more())
        .await
}

#[tokio::test]
async fn reusing_a_key_with_another_fingerprint_is_rejected() {
    let manager = LockManager::in_memory();
    let pay = async |amount: u32| -> Result<u32, LockError> {
        manager
            .lock("k")
            .idempotent(DAY)
            .name("work")
            .fingerprint(&("eur", amount))
            .run(async { Ok(amount) })
            .await
    };
    assert_eq!(pay(100).await.unwrap(), 100);
    assert_eq!(pay(100).await.unwrap(), 100);
    let error = pay(200).await.unwrap_err();
    assert!(matches!(&error, LockError::DifferentRequest { key, .. } if key == "k"));
    assert!(
        !error.to_string().contains("100"),
        "the amount is nothing for a log: {error}"
    );
}
