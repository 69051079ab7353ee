//! Tests of the stores against real servers, on the trait [`Store`] alone.
#![cfg_attr(not(feature = "_redis-tests"), allow(dead_code, reason = "other tests need only the default settings"))]

#[cfg(feature = "_redis-tests")]
mod cluster;
#[cfg(feature = "_redis-tests")]
mod locks;
#[cfg(feature = "_redis-tests")]
mod lost_answers;
#[cfg(feature = "_redis-tests")]
mod queues;
#[cfg(feature = "_redis-tests")]
mod redlock;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use harness::eventually::eventually;
use uuid::Uuid;

use super::{open, open_redlock};
use crate::store::{Acquired, Grant, Lock, Released, Renewed, Store, StoreError};
use crate::stores::StoreConfig;

const TTL: Duration = Duration::from_secs(30);

fn config() -> StoreConfig {
    StoreConfig { connect_timeout: Some(Duration::from_secs(20)), ..StoreConfig::default() }
}

/// A store that is connected.
async fn store(url: &str) -> Arc<dyn Store> {
    store_with(url, config()).await
}

async fn store_with(url: &str, config: StoreConfig) -> Arc<dyn Store> {
    let store = open(&config.with_url(url).unwrap()).unwrap();
    store.connect().await.unwrap();
    store
}

/// Has the store run in the background until the test ends.
fn attended(store: &Arc<dyn Store>) {
    let store = store.clone();
    tokio::spawn(async move { store.run_in_background(Arc::new(|_: &str| {})).await });
}

fn token() -> String {
    Uuid::new_v4().to_string()
}

fn lock<'a>(key: &'a str, token: &'a str) -> Lock<'a> {
    Lock::new(key, token, TTL)
}

async fn granted(store: &dyn Store, locks: &[Lock<'_>]) -> Grant {
    match store.acquire(locks).await {
        Ok(Acquired::Granted(grant)) => grant,
        other => panic!("{other:?}"),
    }
}

/// Who holds one of the locks, and the place of that lock.
async fn refused(store: &dyn Store, locks: &[Lock<'_>]) -> (usize, String) {
    match store.acquire(locks).await {
        Ok(Acquired::Refused(refusal)) => (refusal.index, refusal.holder),
        other => panic!("{other:?}"),
    }
}

/// The answers for all locks, in their order. Each lock must have exactly one.
async fn released(store: &dyn Store, locks: &[Lock<'_>]) -> Vec<Result<Released, StoreError>> {
    let answers = Answers::new(locks.len());
    store.release(locks, &|index, released| answers.add(index, released)).await;
    answers.all()
}

async fn released_one(store: &dyn Store, lock: Lock<'_>) -> Result<Released, StoreError> {
    released(store, &[lock]).await.remove(0)
}

async fn renewed(store: &dyn Store, locks: &[Lock<'_>]) -> Vec<Result<Renewed, StoreError>> {
    let answers = Answers::new(locks.len());
    store.renew(locks, &|index, renewed| answers.add(index, renewed)).await;
    answers.all()
}

/// Releases a lock again until it is settled, as distlock does. Says how often.
async fn settled(store: &dyn Store, lock: Lock<'_>) -> u32 {
    let times = std::cell::Cell::new(0);
    eventually("the lock to be settled", || async {
        times.set(times.get() + 1);
        released_one(store, lock).await.is_ok_and(|released| released.settled)
    })
    .await;
    times.get()
}

struct Answers<T>(Mutex<Vec<Option<T>>>);

impl<T> Answers<T> {
    fn new(count: usize) -> Answers<T> {
        Answers(Mutex::new((0..count).map(|_| None).collect()))
    }

    fn add(&self, index: usize, answer: T) {
        let earlier = self.0.lock().unwrap()[index].replace(answer);
        assert!(earlier.is_none(), "lock no. {index} has a second answer");
    }

    fn all(self) -> Vec<T> {
        self.0.into_inner().unwrap().into_iter().map(|answer| answer.expect("each lock has an answer")).collect()
    }
}
