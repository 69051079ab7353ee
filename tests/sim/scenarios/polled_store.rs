//! A custom store that has no queue, replies immediately, and counts its requests.

use std::sync::{Arc, Mutex, OnceLock};

use super::*;
use crate::MemoryStore;
use crate::sim::advance_between_readings;
use crate::store::{
    Acquired, Answer, Boxed, Capabilities, Lock, LockStatus, Released, Renewed, Store, StoreError,
    Unsupported,
};

#[derive(Clone, Debug, Default)]
pub(super) struct PolledStore {
    memory: Arc<MemoryStore>,
    requests: Arc<Mutex<Vec<&'static str>>>,
    /// Once this error is set, every request fails with it.
    pub(super) error: Arc<OnceLock<StoreError>>,
    /// Once this is set, a result's remaining time is rounded up to whole seconds, as on etcd.
    pub(super) rounds_up: Arc<OnceLock<()>>,
}

/// Runs `script` with a clock that advances slightly each time it is read.
pub(super) fn with_polled_store(script: impl AsyncFn(LockManager, PolledStore)) {
    scenario(async |_, _| {
        advance_between_readings();
        let store = PolledStore::default();
        script(store.manager().await, store).await;
    });
}

impl PolledStore {
    pub(super) async fn manager(&self) -> LockManager {
        let builder = LockManager::builder().store(self.clone());
        builder.build().await.unwrap()
    }

    pub(super) fn count(&self, method: &str) -> usize {
        let requests = self.requests.lock().unwrap();
        requests.iter().filter(|sent| **sent == method).count()
    }

    fn receive(&self, method: &'static str) -> Result<&MemoryStore, StoreError> {
        let mut requests = self.requests.lock().unwrap();
        requests.push(method);
        assert!(requests.len() < 100_000, "`{method}` is sent in a loop");

        self.error.get().cloned().map_or(Ok(&self.memory), Err)
    }
}

impl Store for PolledStore {
    fn capabilities(&self, _: &str) -> Capabilities<'_> {
        Capabilities::standalone(self)
    }

    fn check(&self, _: &Lock<'_>) -> Result<(), Unsupported> {
        Ok(())
    }

    fn acquire<'a>(&'a self, locks: &'a [Lock<'a>]) -> Boxed<'a, Result<Acquired, StoreError>> {
        Box::pin(async move { self.receive("acquire")?.acquire(locks).await })
    }

    fn renew<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Renewed>) -> Boxed<'a, ()> {
        match self.receive("renew") {
            Ok(memory) => memory.renew(locks, answer),
            Err(error) => Box::pin(async move { answer(0, Err(error)) }),
        }
    }

    fn release<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Released>) -> Boxed<'a, ()> {
        match self.receive("release") {
            Ok(memory) => memory.release(locks, answer),
            Err(error) => Box::pin(async move { answer(0, Err(error)) }),
        }
    }

    fn result<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<Option<String>, StoreError>> {
        Box::pin(async move { self.receive("result")?.result(lock).await })
    }

    fn replace_result<'a>(
        &'a self,
        lock: Lock<'a>,
        old: Option<&'a str>,
        new: &'a str,
        keep: Duration,
    ) -> Boxed<'a, Result<Option<String>, StoreError>> {
        Box::pin(async move {
            let memory = self.receive("replace_result")?;
            memory.replace_result(lock, old, new, keep).await
        })
    }

    fn status<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<LockStatus, StoreError>> {
        Box::pin(async move {
            let mut status = self.receive("status")?.status(lock).await?;
            if let Some(result) = &mut status.result
                && self.rounds_up.get().is_some()
            {
                let round_up = |time: Duration| Duration::from_secs(time.as_secs() + 1);
                result.remaining = result.remaining.map(round_up);
            }
            Ok(status)
        })
    }
}
