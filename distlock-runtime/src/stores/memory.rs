//! Locks in the memory of this process.

mod locks;

use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use futures_util::task::AtomicWaker;

use self::locks::{Locks, Wakers};
use crate::FencingToken;
use crate::clock::Time;
use crate::store::{
    Acquired, Answer, Boxed, Finding, Holder, Lock, LockStatus, OnWaitEvent, Pages, Released, Renewed, Store,
    StoreError, Unsupported, WaitEvent, each, paged,
};
use crate::sync::Mutex;

/// Keeps locks in the memory of this process, for tests and first steps. It excludes nobody in another process.
#[derive(Default)]
pub struct MemoryStore {
    locks: Mutex<Locks>,
}

impl MemoryStore {
    /// Makes a store without locks.
    #[must_use]
    pub fn new() -> MemoryStore {
        MemoryStore::default()
    }

    /// The tokens of those who hold a lock.
    #[cfg(any(test, feature = "test-util"))]
    pub(crate) fn holders(&self, key: &str) -> Vec<String> {
        self.step(|all, now| (all.holders(key, now), Wakers::new()))
    }

    /// Looks at a lock whenever this is polled, until it's granted or has a saved result. distlock polls at least twice a second, so the
    /// end of a holder's lease needs no timer.
    pub(crate) async fn queue(&self, lock: Lock<'_>, report: OnWaitEvent<'_>) -> Acquired {
        let waker = Arc::new(AtomicWaker::new());
        poll_fn(|context| {
            waker.register(context.waker());
            report(WaitEvent::Asking);
            match self.step(|all, now| all.wait(&lock, &waker, now)) {
                Acquired::Refused(refusal) => {
                    report(WaitEvent::Refused(&refusal));
                    Poll::Pending
                }
                acquired => Poll::Ready(acquired),
            }
        })
        .await
    }

    /// Does one step, which nobody else sees half done. Then it wakes those who wait for that.
    fn step<T>(&self, step: impl FnOnce(&mut Locks, Time) -> (T, Wakers)) -> T {
        // No step panics, so a poisoned mutex still holds sound locks.
        let mut locks = self.locks.lock();
        let (done, wakers) = step(&mut locks, Time::now());
        drop(locks);
        // A waker runs code of the application.
        for waker in wakers {
            waker.wake();
        }
        done
    }
}

impl fmt::Debug for MemoryStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("memory of this process")
    }
}

impl Store for MemoryStore {
    fn check(&self, _: &Lock<'_>) -> Result<(), Unsupported> {
        Ok(())
    }

    fn acquire<'a>(&'a self, locks: &'a [Lock<'a>]) -> Boxed<'a, Result<Acquired, StoreError>> {
        Box::pin(async move { Ok(self.step(|all, now| (all.acquire(locks, now), Wakers::new()))) })
    }

    fn wait<'a>(&'a self, lock: Lock<'a>, report: OnWaitEvent<'a>) -> Option<Boxed<'a, Result<Acquired, StoreError>>> {
        Some(Box::pin(async move { Ok(self.queue(lock, report).await) }))
    }

    fn renew<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Renewed>) -> Boxed<'a, ()> {
        each(locks, answer, move |lock| async move {
            let held = self.step(|all, now| all.renew(lock, now))?;
            Ok(if held { Renewed::Extended } else { Renewed::Lost })
        })
    }

    fn release<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Released>) -> Boxed<'a, ()> {
        each(locks, answer, move |lock| async move {
            let held = self.step(|all, now| all.release(lock, now));
            Ok(Released { held, settled: true })
        })
    }

    fn fencing_token<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<Option<FencingToken>, StoreError>> {
        Box::pin(async move { Ok(self.step(|all, now| (all.fencing_token_if_held(&lock, now), Wakers::new()))) })
    }

    fn result<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<Option<String>, StoreError>> {
        Box::pin(async move { Ok(self.step(|all, now| (all.result(lock.key, now), Wakers::new()))) })
    }

    fn forget<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<bool, StoreError>> {
        Box::pin(async move { Ok(self.step(|all, now| (all.forget(lock.key, now), Wakers::new()))) })
    }

    fn status<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<LockStatus, StoreError>> {
        Box::pin(async move { Ok(self.step(|all, now| (all.status(lock.key, now), Wakers::new()))) })
    }

    fn list<'a>(&'a self, prefix: &'a str, _: Duration) -> Pages<'a> {
        paged((), move |()| async move {
            let keys = self.step(|all, _| (all.keys(prefix), Wakers::new()));
            Ok((keys.iter().map(|key| self.step(|all, now| (all.status(key, now), Wakers::new()))).collect(), None))
        })
    }

    fn revoke<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<Vec<Holder>, StoreError>> {
        Box::pin(async move { Ok(self.step(|all, now| (all.revoke(lock.key, now), Wakers::new()))) })
    }

    fn diagnose(&self, _: Duration) -> Boxed<'_, Vec<Finding>> {
        let found = "locks are kept in memory (`memory://`), which excludes nothing outside one process";
        Box::pin(async move { vec![Finding::error("store", found, "use the URL of a shared store")] })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    fn lock(token: &str) -> Lock<'_> {
        Lock::new("order:42", token, Duration::from_secs(60))
    }

    #[cfg(feature = "conformance")]
    #[tokio::test]
    async fn the_memory_store_keeps_the_rules() {
        crate::conformance::check(Arc::new(MemoryStore::new())).await;
    }

    #[test]
    fn callers_without_a_runtime_get_the_lock_in_their_order() {
        let store = MemoryStore::new();
        let acquire = |token| store.acquire(&[lock(token)]).now_or_never().unwrap().unwrap();
        let release = |token| store.release(&[lock(token)], &|_, _| ()).now_or_never().unwrap();
        assert!(matches!(acquire("holder"), Acquired::Granted(_)));
        let mut first = store.wait(lock("first"), &|_| ()).unwrap();
        let mut second = store.wait(lock("second"), &|_| ()).unwrap();
        assert!((&mut first).now_or_never().is_none() && (&mut second).now_or_never().is_none());
        release("holder");
        assert!(matches!(acquire("newcomer"), Acquired::Refused(_)));
        assert!((&mut second).now_or_never().is_none());
        let is_contended = |waited: Option<Result<_, StoreError>>| match waited.unwrap().unwrap() {
            Acquired::Granted(grant) => grant.contended,
            other => panic!("{other:?}"),
        };
        assert!(is_contended(first.now_or_never()));
        release("first");
        assert!(!is_contended(second.now_or_never()));
    }
}
