//! A custom backend that relies on the trait's default methods.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

use distlock::FencingToken;
use distlock::backend::{
    Acquired, Attempt, Backend, BackendError, BoxFuture, Entry, Released, Renewed, Route,
};

#[derive(Debug, Default)]
pub(super) struct Map {
    pub(super) locks: Mutex<HashMap<String, (String, Instant)>>,
    pub(super) tokens: AtomicU64,
    pub(super) fresh_values: bool,
    /// If this is true, the backend has a deliberate bug: it grants locks that are already held.
    pub(super) overwrites: bool,
}

impl Map {
    fn live(&self) -> MutexGuard<'_, HashMap<String, (String, Instant)>> {
        let (mut locks, now) = (self.locks.lock().unwrap(), Instant::now());
        locks.retain(|_, (_, end)| *end > now);
        locks
    }

    fn set_end(&self, entry: &Entry<'_>, end: Instant) -> bool {
        self.live()
            .get_mut(entry.key)
            .filter(|lock| lock.0 == entry.value)
            .map(|lock| lock.1 = end)
            .is_some()
    }

    fn delete(&self, entry: &Entry<'_>) -> Released {
        if self.set_end(entry, Instant::now()) {
            Released::Freed
        } else {
            Released::NotHeld
        }
    }

    fn extend(&self, entry: &Entry<'_>) -> Renewed {
        if self.set_end(entry, Instant::now() + entry.ttl) {
            Renewed::Extended
        } else {
            Renewed::NotHeld
        }
    }
}

impl Backend for Map {
    fn prepare(&self) -> BoxFuture<'_, Result<(), BackendError>> {
        Box::pin(async { Ok(()) })
    }

    fn reuses_values(&self) -> bool {
        !self.fresh_values
    }

    fn acquire<'a>(
        &'a self,
        entry: Entry<'a>,
        attempt: Attempt,
        _: &'a mut Option<Arc<dyn Route>>,
    ) -> BoxFuture<'a, Result<Acquired, BackendError>> {
        Box::pin(async move {
            let mut locks = self.live();
            if let Some((value, end)) = locks.get(entry.key)
                && (attempt == Attempt::First || value != entry.value)
                && !self.overwrites
            {
                return Ok(Acquired::Held {
                    value: value.clone(),
                    remaining: *end - Instant::now(),
                });
            }
            locks.insert(
                entry.key.to_owned(),
                (entry.value.to_owned(), Instant::now() + entry.ttl),
            );
            let token = entry.fencing.map(|fencing| {
                self.tokens
                    .fetch_add(fencing.count.into(), Ordering::SeqCst)
                    + 1
            });
            Ok(Acquired::Granted(token.and_then(FencingToken::new)))
        })
    }

    fn release<'a>(&'a self, entry: Entry<'a>) -> BoxFuture<'a, Result<Released, BackendError>> {
        Box::pin(async move { Ok(self.delete(&entry)) })
    }

    fn renew<'a>(
        &'a self,
        entries: &'a [Entry<'a>],
    ) -> BoxFuture<'a, Vec<Result<Renewed, BackendError>>> {
        Box::pin(async move { entries.iter().map(|entry| Ok(self.extend(entry))).collect() })
    }

    fn release_all<'a>(
        &'a self,
        entries: &'a [Entry<'a>],
    ) -> BoxFuture<'a, Vec<Result<Released, BackendError>>> {
        Box::pin(async move { entries.iter().map(|entry| Ok(self.delete(entry))).collect() })
    }
}
