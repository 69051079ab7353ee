//! A waiting call whose store doesn't say whether there is a result.

use distlock::MemoryStore;
use distlock::store::{Acquired, Answer, Boxed, Lock, OnWaitEvent, Released, Renewed, Store, StoreError, Unsupported};
use tokio::time::sleep;

use super::*;

/// A store that never says whether there is a result.
#[derive(Debug, Default)]
struct Silent(MemoryStore);

impl Store for Silent {
    fn check(&self, lock: &Lock<'_>) -> Result<(), Unsupported> {
        self.0.check(lock)
    }

    fn acquire<'a>(&'a self, locks: &'a [Lock<'a>]) -> Boxed<'a, Result<Acquired, StoreError>> {
        self.0.acquire(locks)
    }

    fn wait<'a>(&'a self, lock: Lock<'a>, report: OnWaitEvent<'a>) -> Option<Boxed<'a, Result<Acquired, StoreError>>> {
        self.0.wait(lock, report)
    }

    fn renew<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Renewed>) -> Boxed<'a, ()> {
        self.0.renew(locks, answer)
    }

    fn release<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Released>) -> Boxed<'a, ()> {
        self.0.release(locks, answer)
    }

    fn result<'a>(&'a self, _: Lock<'a>) -> Boxed<'a, Result<Option<String>, StoreError>> {
        Box::pin(std::future::pending())
    }
}

#[tokio::test]
async fn a_call_gets_its_lock_while_the_question_for_a_result_has_no_answer() {
    let builder = LockManager::builder().store(Silent::default()).ttl(Duration::from_secs(600));
    let locks = builder.command_timeout(LONG).build().await.unwrap();
    let other = Call::under(locks.lock("k").wait(LONG)).await;
    let work = Work::default();
    let waiting = tokio::spawn({
        let (request, work) = (locks.lock("k").wait(10 * LONG), work.clone());
        async move { pay(request, &work).await }
    });
    // By then, the call has asked for a result.
    sleep(Duration::from_millis(200)).await;
    other.finished().await.unwrap();
    assert_eq!(soon("the lock", waiting).await.unwrap().unwrap(), 1);
}
