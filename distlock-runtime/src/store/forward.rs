use std::sync::Arc;
use std::time::Duration;

use super::{
    Acquired, Answer, Boxed, Finding, Holder, Lock, LockStatus, Lost, OnWaitEvent, Pages, Released, Renewed, Reply,
    Shard, Store, Unsupported,
};
use crate::FencingToken;

/// Several lock managers can share a store.
#[deny(clippy::missing_trait_methods)]
impl<S: Store + ?Sized> Store for Arc<S> {
    fn check(&self, lock: &Lock<'_>) -> Result<(), Unsupported> {
        (**self).check(lock)
    }

    fn connect(&self) -> Reply<'_, ()> {
        (**self).connect()
    }

    fn disconnect(&self) -> Boxed<'_, ()> {
        (**self).disconnect()
    }

    fn shard(&self, key: &str) -> Option<Shard> {
        (**self).shard(key)
    }

    fn ping<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, ()> {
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

    fn migrate(&self) -> Reply<'_, ()> {
        (**self).migrate()
    }

    fn acquire<'a>(&'a self, locks: &'a [Lock<'a>]) -> Reply<'a, Acquired> {
        (**self).acquire(locks)
    }

    fn wait<'a>(&'a self, lock: Lock<'a>, report: OnWaitEvent<'a>) -> Option<Reply<'a, Acquired>> {
        (**self).wait(lock, report)
    }

    fn renew<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Renewed>) -> Boxed<'a, ()> {
        (**self).renew(locks, answer)
    }

    fn release<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Released>) -> Boxed<'a, ()> {
        (**self).release(locks, answer)
    }

    fn fencing_token<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, Option<FencingToken>> {
        (**self).fencing_token(lock)
    }

    fn result<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, Option<String>> {
        (**self).result(lock)
    }

    fn forget<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, bool> {
        (**self).forget(lock)
    }

    fn status<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, LockStatus> {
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

    fn revoke<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, Vec<Holder>> {
        (**self).revoke(lock)
    }

    fn diagnose(&self, timeout: Duration) -> Boxed<'_, Vec<Finding>> {
        (**self).diagnose(timeout)
    }

    fn run_in_background(&self, lost: Lost) -> Boxed<'_, ()> {
        (**self).run_in_background(lost)
    }
}
