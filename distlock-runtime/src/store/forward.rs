use std::sync::Arc;
use std::time::Duration;

use super::{
    Acquired, Answer, Boxed, Finding, Holder, Lock, LockStatus, Lost, OnWaitEvent, Pages, Released, Renewed, Shard,
    Store, StoreError, Unsupported,
};
use crate::FencingToken;

/// Several lock managers can share a store.
#[deny(clippy::missing_trait_methods)]
impl<S: Store + ?Sized> Store for Arc<S> {
    fn check(&self, lock: &Lock<'_>) -> Result<(), Unsupported> {
        (**self).check(lock)
    }

    fn connect(&self) -> Boxed<'_, Result<(), StoreError>> {
        (**self).connect()
    }

    fn shard(&self, key: &str) -> Option<Shard> {
        (**self).shard(key)
    }

    fn ping<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<(), StoreError>> {
        (**self).ping(lock)
    }

    fn may_overtake(&self) -> bool {
        (**self).may_overtake()
    }

    fn longest_result(&self) -> usize {
        (**self).longest_result()
    }

    fn schema(&self) -> Option<Arc<str>> {
        (**self).schema()
    }

    fn migrate(&self) -> Boxed<'_, Result<(), StoreError>> {
        (**self).migrate()
    }

    fn acquire<'a>(&'a self, locks: &'a [Lock<'a>]) -> Boxed<'a, Result<Acquired, StoreError>> {
        (**self).acquire(locks)
    }

    fn wait<'a>(&'a self, lock: Lock<'a>, report: OnWaitEvent<'a>) -> Option<Boxed<'a, Result<Acquired, StoreError>>> {
        (**self).wait(lock, report)
    }

    fn renew<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Renewed>) -> Boxed<'a, ()> {
        (**self).renew(locks, answer)
    }

    fn release<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Released>) -> Boxed<'a, ()> {
        (**self).release(locks, answer)
    }

    fn fencing_token<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<Option<FencingToken>, StoreError>> {
        (**self).fencing_token(lock)
    }

    fn result<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<Option<String>, StoreError>> {
        (**self).result(lock)
    }

    fn forget<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<bool, StoreError>> {
        (**self).forget(lock)
    }

    fn status<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<LockStatus, StoreError>> {
        (**self).status(lock)
    }

    fn list<'a>(&'a self, prefix: &'a str, timeout: Duration) -> Pages<'a> {
        (**self).list(prefix, timeout)
    }

    fn list_results<'a>(&'a self, prefix: &'a str, suffix: &'a str, timeout: Duration) -> Pages<'a, String> {
        (**self).list_results(prefix, suffix, timeout)
    }

    fn list_marks<'a>(&'a self, prefix: &'a str, timeout: Duration) -> Pages<'a, String> {
        (**self).list_marks(prefix, timeout)
    }

    fn revoke<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<Vec<Holder>, StoreError>> {
        (**self).revoke(lock)
    }

    fn diagnose(&self, timeout: Duration) -> Boxed<'_, Vec<Finding>> {
        (**self).diagnose(timeout)
    }

    fn run_in_background(&self, lost: Lost) -> Boxed<'_, ()> {
        (**self).run_in_background(lost)
    }
}
