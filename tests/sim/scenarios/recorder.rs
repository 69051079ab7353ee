//! A store that records the requests of calls with several keys.

use std::slice::from_ref;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use super::*;
use crate::store::{
    Acquired, Answer, Boxed, Capabilities, Lock, OnWaitEvent, Refusal, Released, Renewed, Reply,
    Shard, Store, Unsupported, one_by_one,
};

/// A store that records each request to acquire locks.
#[derive(Debug)]
pub(super) struct Recorder {
    inner: TestStore,
    /// If this is `false`, the store acquires one key at a time, and rolls back if a key is busy.
    is_atomic: bool,
    /// Whether the store reports every multi-key request as busy.
    pub(super) refuses_several: AtomicBool,
    requests: Mutex<Vec<String>>,
    /// For each attempt, `R` if it asked for a reservation, and `-` otherwise.
    pub(super) reservations: Mutex<String>,
}

impl Recorder {
    pub(super) async fn start(inner: &TestStore, is_atomic: bool) -> (LockManager, Arc<Recorder>) {
        let recorder = Arc::new(Recorder {
            inner: inner.clone(),
            is_atomic,
            refuses_several: AtomicBool::new(false),
            requests: Mutex::default(),
            reservations: Mutex::default(),
        });
        let builder = LockManager::builder().store(recorder.clone());
        (builder.build().await.unwrap(), recorder)
    }

    /// Returns a comma-separated list of the requests, showing the keys of each one. `wait a` means
    /// that the call joined the queue for `a`.
    pub(super) fn requests(&self) -> String {
        self.requests.lock().unwrap().join(", ")
    }
}

impl Store for Recorder {
    fn check(&self, _: &Lock<'_>) -> Result<(), Unsupported> {
        Ok(())
    }

    fn capabilities(&self, _: &str) -> Capabilities<'_> {
        let shard = Shard {
            acquires_atomically: self.is_atomic,
            ..Shard::new(0, 64)
        };

        Capabilities::standalone(self).with_shard(shard)
    }

    fn acquire<'a>(&'a self, locks: &'a [Lock<'a>]) -> Reply<'a, Acquired> {
        let keys = locks.iter().map(|lock| lock.key).collect();
        self.requests.lock().unwrap().push(keys);
        let letter = locks[0].next_try.map_or('-', |_| 'R');
        self.reservations.lock().unwrap().push(letter);

        if locks.len() > 1 && self.refuses_several.load(Ordering::Relaxed) {
            let refusal = Refusal::by("leftover", ms(30_000));
            return Box::pin(async { Ok(Acquired::Refused(refusal)) });
        }
        if self.is_atomic {
            return self.inner.acquire(locks);
        }
        one_by_one(self, locks, move |lock| self.inner.acquire(from_ref(lock)))
    }

    fn wait<'a>(&'a self, lock: Lock<'a>, report: OnWaitEvent<'a>) -> Option<Reply<'a, Acquired>> {
        let request = format!("wait {}", lock.key);
        self.requests.lock().unwrap().push(request);
        self.inner.wait(lock, report)
    }

    fn renew<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Renewed>) -> Boxed<'a, ()> {
        self.inner.renew(locks, answer)
    }

    fn release<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Released>) -> Boxed<'a, ()> {
        self.inner.release(locks, answer)
    }
}
