//! The in-memory store, which applies the rules in `record::rules` to a map behind a single mutex.
//!
//! It doesn't need a Tokio runtime and doesn't use timers. An expired entry is removed the next
//! time its key is used, or by a sweep that runs whenever the map has doubled in size.

use std::collections::HashMap;
use std::fmt;
use std::future::poll_fn;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use futures_util::task::AtomicWaker;

use super::record::rules::{self, Now, Record};
use crate::FencingToken;
use crate::base::clock::{Time, unix_micros};
use crate::base::erased::boxed;
use crate::base::sync::Mutex;
use crate::builtin::Result;
use crate::store::{
    Acquired, Answer, Boxed, Capabilities, Finding, Holder, Lock, LockStatus, MarkChange,
    OnWaitEvent, Pages, Released, Renewed, Replacement, Reply, Store, Unsupported, WaitEvent, each,
    paged, pages,
};

/// A store that keeps locks in this process's memory, for tests and for trying out distlock.
///
/// It provides no mutual exclusion between processes.
#[derive(Default)]
pub struct MemoryStore {
    table: Mutex<Table>,
    has_warned: AtomicBool,
}

/// The contents of a [`MemoryStore`].
#[derive(Default)]
struct Table {
    records: HashMap<String, Record>,
    /// The waker of each waiter, indexed by token. The references are weak because dropping a waker
    /// may drop a whole task, which must not happen while the mutex is held.
    wakers: HashMap<String, Weak<AtomicWaker>>,
    /// The next sweep runs when the total number of records and wakers exceeds this value.
    sweep_at: usize,
    /// The last fencing token issued. All keys share this counter, so that no record has to be kept
    /// just to remember its token.
    last_token: u64,
}

impl MemoryStore {
    /// Creates an empty store.
    #[must_use]
    pub fn new() -> MemoryStore {
        MemoryStore::default()
    }

    /// Returns the tokens of a lock's holders.
    #[cfg(any(test, feature = "test-util"))]
    pub(crate) fn holders(&self, key: &str) -> Vec<String> {
        self.step_one(key, |record, _| {
            record
                .holders
                .iter()
                .map(|holder| holder.token.clone())
                .collect()
        })
    }

    /// Waits in a lock's queue until the lock is granted or its key has a saved result.
    ///
    /// Each poll checks the record. For a store without shards, such as this one, distlock polls
    /// the future at least twice a second, so no timer is needed to notice that a holder's lease
    /// has expired.
    pub(crate) async fn queue(&self, lock: Lock<'_>, report: OnWaitEvent<'_>) -> Acquired {
        let waker = Arc::new(AtomicWaker::new());
        self.table
            .lock()
            .wakers
            .insert(lock.token.to_owned(), Arc::downgrade(&waker));

        poll_fn(|context| {
            // Register the waker first, so that a release right after the check still wakes this
            // task.
            waker.register(context.waker());
            report(WaitEvent::Asking);
            match self.step_one(lock.key, |record, now| {
                record.wait(&lock, Duration::ZERO, now)
            }) {
                Acquired::Refused(refusal) => {
                    report(WaitEvent::Refused(&refusal));
                    Poll::Pending
                }
                acquired => Poll::Ready(acquired),
            }
        })
        .await
    }

    /// Updates an at-most-once mark as part of an acquisition or release, provided that the stored
    /// mark is `old`.
    fn change_mark(&self, mark: &MarkChange, old: Option<&str>, keep: Duration) {
        let replacement = Replacement {
            old,
            new: &mark.text,
            keep,
        };

        let found = self.step_one(&mark.key, |record, now| {
            record.replace_result(replacement, now)
        });
        if found.is_ok_and(|found| found.as_deref() == old) {
            mark.confirm();
        }
    }

    /// Returns the keys that match `prefix` and `suffix`, including those whose record has expired.
    fn keys(&self, prefix: &str, suffix: &str) -> Vec<String> {
        self.table
            .lock()
            .records
            .keys()
            .filter(|key| key.starts_with(prefix) && key.ends_with(suffix))
            .cloned()
            .collect()
    }

    /// Like [`step`](Self::step), but for a single key.
    fn step_one<T>(&self, key: &str, rule: impl FnOnce(&mut Record, Now) -> T) -> T {
        self.step(&[key], [Record::default()], |[record], now| {
            rule(record, now)
        })
    }

    /// Applies `rule` atomically to the records of `keys`, and wakes the waiters that can proceed.
    /// `records` is a buffer with one element for each key.
    fn step<R: AsMut<[Record]>, T>(
        &self,
        keys: &[&str],
        mut records: R,
        rule: impl FnOnce(&mut R, Now) -> T,
    ) -> T {
        let mut table = self.table.lock();
        let now = Now {
            time: Time::now(),
            unix_micros: unix_micros(),
        };

        let results = table.take_out(keys, records.as_mut(), now);
        let output = rule(&mut records, now);
        let due = table.put_back(keys, records.as_mut(), results, now);

        table.sweep(now);
        drop(table);

        // Wake the waiters after unlocking the mutex, because a waker runs application code.
        for waker in due {
            waker.wake();
        }

        output
    }
}

impl Table {
    /// Moves the records of `keys` into `records`, and returns the expiry time of each record's
    /// result.
    fn take_out(&mut self, keys: &[&str], records: &mut [Record], now: Now) -> Vec<Option<Time>> {
        let mut results = Vec::new();
        for (key, record) in keys.iter().zip(records) {
            *record = Record {
                last_token: self.last_token,
                ..self.records.remove(*key).unwrap_or_default()
            };
            record.prune(now);
            results.push(record.result.as_ref().map(|saved| saved.until));
        }
        results
    }

    /// Stores the records that haven't expired, and returns the wakers of the waiters that can
    /// proceed. `results` is the return value of [`take_out`](Self::take_out).
    fn put_back(
        &mut self,
        keys: &[&str],
        records: &mut [Record],
        results: Vec<Option<Time>>,
        now: Now,
    ) -> Vec<Arc<AtomicWaker>> {
        let mut due = Vec::new();
        for ((key, record), result) in keys.iter().zip(records).zip(results) {
            let has_new_result = record.result.as_ref().map(|saved| saved.until) > result;
            let waiters = record.due_waiters(has_new_result);
            due.extend(waiters.filter_map(|token| self.wakers.get(token)?.upgrade()));

            self.last_token = record.last_token;
            if record.end() > now.time {
                self.records
                    .insert((*key).to_owned(), std::mem::take(record));
            }
        }
        due
    }

    /// Removes expired records and dropped wakers. To keep the amortized cost constant, this
    /// happens only when the total number of records and wakers has doubled.
    fn sweep(&mut self, now: Now) {
        if self.records.len() + self.wakers.len() > self.sweep_at {
            self.records.retain(|_, record| record.end() > now.time);
            self.wakers.retain(|_, waker| waker.strong_count() > 0);
            self.sweep_at = 2 * (self.records.len() + self.wakers.len()) + 64;
        }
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

    fn capabilities(&self, _: &str) -> Capabilities<'_> {
        Capabilities {
            carries_marks: true,
            memory_warning: Some(&self.has_warned),
            ..Capabilities::standalone(self)
        }
    }

    fn acquire<'a>(&'a self, locks: &'a [Lock<'a>]) -> Reply<'a, Acquired> {
        boxed(async move {
            let keys: Vec<_> = locks.iter().map(|lock| lock.key).collect();
            let acquired = self.step(
                &keys,
                vec![Record::default(); keys.len()],
                |records, now| rules::acquire(records, locks, now),
            );

            if let (
                Acquired::Granted(_),
                [
                    Lock {
                        mark: Some(mark), ..
                    },
                ],
            ) = (&acquired, locks)
            {
                mark.note_sent();
                self.change_mark(mark, None, mark.keep);
            }

            if let Acquired::Granted(_) = acquired
                && let Some(query) = locks.iter().find_map(|lock| lock.mark_query)
                && self.step_one(&query.key, |record, _| record.result.is_none())
            {
                query.note_absent();
            }

            Ok(acquired)
        })
    }

    fn wait<'a>(&'a self, lock: Lock<'a>, report: OnWaitEvent<'a>) -> Option<Reply<'a, Acquired>> {
        Some(boxed(async move { Ok(self.queue(lock, report).await) }))
    }

    fn renew<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Renewed>) -> Boxed<'a, ()> {
        each(locks, answer, move |lock| async move {
            self.step_one(lock.key, |record, now| record.renew(lock, now))
        })
    }

    fn release<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Released>) -> Boxed<'a, ()> {
        each(locks, answer, move |lock| async move {
            let held = self.step_one(lock.key, |record, now| record.release(lock, now));
            if let Some(mark) = lock.mark
                && held
                && lock.save.is_some()
            {
                self.change_mark(mark, Some(&mark.text), Duration::ZERO);
            }

            Ok(Released {
                held,
                settled: true,
            })
        })
    }

    fn fencing_token<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, Option<FencingToken>> {
        boxed(
            async move { Ok(self.step_one(lock.key, |record, now| record.fencing_token(&lock, now))) },
        )
    }

    fn transfer<'a>(&'a self, from: &'a str, lock: Lock<'a>) -> Reply<'a, bool> {
        let transfer = move |record: &mut Record, now| record.transfer(from, &lock, now);
        boxed(async move { Ok(self.step_one(lock.key, transfer)) })
    }

    fn result<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, Option<String>> {
        boxed(async move { Ok(self.step_one(lock.key, |record, _| record.result())) })
    }

    fn forget<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, bool> {
        boxed(async move { Ok(self.step_one(lock.key, |record, _| record.forget(&lock))) })
    }

    fn replace_result<'a>(
        &'a self,
        lock: Lock<'a>,
        old: Option<&'a str>,
        new: &'a str,
        keep: Duration,
    ) -> Reply<'a, Option<String>> {
        let replacement = Replacement { old, new, keep };
        boxed(async move {
            self.step_one(lock.key, |record, now| {
                record.replace_result(replacement, now)
            })
        })
    }

    fn status<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, LockStatus> {
        boxed(
            async move { Ok(self.step_one(lock.key, |record, now| record.status(lock.key, now))) },
        )
    }

    fn list<'a>(&'a self, prefix: &'a str, _: Duration) -> Pages<'a> {
        paged((), move |()| async move {
            let keys = self.keys(prefix, "");
            let all = keys
                .iter()
                .map(|key| self.step_one(key, |record, now| record.status(key, now)));
            Ok((all.filter(LockStatus::is_held).collect(), None))
        })
    }

    fn list_results<'a>(
        &'a self,
        prefix: &'a str,
        suffix: &'a str,
        _: Duration,
    ) -> Pages<'a, String> {
        pages((), move |()| async move {
            Ok((self.keys(prefix, suffix), None))
        })
    }

    fn revoke_token<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, Vec<Holder>> {
        let revoke = move |record: &mut Record, now| record.revoke(lock.token, now);
        boxed(async move { Ok(self.step_one(lock.key, revoke)) })
    }

    fn diagnose(&self, _: Duration) -> Boxed<'_, Vec<Finding>> {
        let found =
            "locks are kept in memory (`memory://`), so they aren't shared with other processes";
        boxed(async move {
            vec![Finding::error(
                "store",
                found,
                "use the URL of a shared store",
            )]
        })
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use crate::store::StoreError;

    fn lock(token: &str) -> Lock<'_> {
        Lock::new("order:42", token, Duration::from_secs(60))
    }

    #[cfg(feature = "conformance")]
    #[tokio::test(start_paused = true)]
    async fn the_memory_store_passes_the_conformance_tests() {
        crate::test_util::follow_tokio_clock(std::time::SystemTime::now());
        crate::conformance::check(Arc::new(MemoryStore::new())).await;
    }

    #[test]
    fn waiters_acquire_the_lock_in_order_without_a_runtime() {
        let store = MemoryStore::new();
        let acquire = |token| {
            store
                .acquire(&[lock(token)])
                .now_or_never()
                .unwrap()
                .unwrap()
        };
        let release = |token| {
            store
                .release(&[lock(token)], &|_, _| ())
                .now_or_never()
                .unwrap();
        };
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
