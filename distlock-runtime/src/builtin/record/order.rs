//! Orders the steps within this process, using a FIFO mutex for each key.
//!
//! A step usually runs to completion even if its caller is gone. For example, when an acquisition
//! is cancelled, the release must wait for the acquisition's write. Otherwise, the release would
//! find nothing to undo.
//!
//! However, if a connection stops responding, a step would hold the mutex until it timed out. To
//! avoid this, steps are cancelled in the following cases:
//!
//! | Step | Cancelled when |
//! |---|---|
//! | a read | its caller is gone |
//! | a renewal | its caller is gone, or a save or release of the same lock has waited for half of its own timeout |
//! | any step whose caller is gone | a renewal has waited for a quarter of its own timeout |
//!
//! A cancelled step's write may still reach the backend, just as it can after a timeout. If a later
//! step has written the record by then, the delayed write fails its compare-and-swap.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::{Either, select};
use tokio::sync::{MutexGuard, Notify};
use tokio::time::timeout;

use crate::base::erased::sort_by;
use crate::base::sync::Mutex;
use crate::builtin::Result;
use crate::store::{Lock, OwnedLock, Reply, StoreError};

/// The minimum time that a step waits before cancelling another step, even if its own timeout is
/// very short.
const MIN_PATIENCE: Duration = Duration::from_millis(50);

/// The purpose of a step, which determines which other steps it may cancel.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StepKind {
    /// Extends a lease, and saves no result.
    Renewal,
    /// Saves a result, releases a lock, or does both.
    Finish,
    Read,
    Other,
}

/// The state that a step shares with its caller, and with the steps that wait for it.
pub(super) struct StepRequest {
    locks: Vec<OwnedLock>,
    kind: StepKind,
    timeout: Duration,
    is_caller_gone: AtomicBool,
    cancelled: Notify,
}

impl StepRequest {
    pub(super) fn new(locks: &[Lock<'_>], kind: StepKind, timeout: Duration) -> Arc<StepRequest> {
        Arc::new(StepRequest {
            locks: locks.iter().map(OwnedLock::new).collect(),
            kind,
            timeout,
            is_caller_gone: AtomicBool::new(false),
            cancelled: Notify::new(),
        })
    }

    pub(super) fn locks(&self) -> impl Iterator<Item = Lock<'_>> {
        self.locks.iter().map(OwnedLock::get)
    }

    pub(super) fn is_caller_gone(&self) -> bool {
        self.is_caller_gone.load(Ordering::Acquire)
    }

    /// Returns how long this step waits before cancelling the step that blocks it, or `None` if
    /// this kind of step never cancels other steps.
    fn patience(&self) -> Option<Duration> {
        let patience = match self.kind {
            // Wait for only a quarter of the timeout, because the watchdog may abandon the renewal
            // after half of it.
            StepKind::Renewal => self.timeout / 4,
            StepKind::Finish => self.timeout / 2,
            StepKind::Read | StepKind::Other => return None,
        };
        Some(patience.max(MIN_PATIENCE))
    }

    fn may_cancel(&self, running: &StepRequest) -> bool {
        match self.kind {
            StepKind::Renewal => running.is_caller_gone(),
            StepKind::Finish => {
                running.kind == StepKind::Renewal && running.token() == self.token()
            }
            StepKind::Read | StepKind::Other => false,
        }
    }

    fn token(&self) -> Option<&str> {
        self.locks().next().map(|lock| lock.token)
    }
}

/// A guard that, when dropped, tells a step that its caller is gone.
pub(super) struct CallerGuard(pub(super) Arc<StepRequest>);

impl Drop for CallerGuard {
    fn drop(&mut self) {
        let request = &self.0;
        request.is_caller_gone.store(true, Ordering::Release);

        if matches!(request.kind, StepKind::Read | StepKind::Renewal) {
            request.cancelled.notify_one();
        }
    }
}

/// The mutexes of the keys that have a running or waiting step.
#[derive(Default)]
pub(super) struct KeyMutexes(Mutex<HashMap<String, Arc<KeyMutex>>>);

impl KeyMutexes {
    /// Locks the mutexes for the request's keys and runs `step`. Returns an error if the step is
    /// cancelled.
    pub(super) async fn run<T>(&self, request: &Arc<StepRequest>, step: Reply<'_, T>) -> Result<T> {
        let mut keys: Vec<_> = request.locks().map(|lock| lock.key).collect();
        // All steps lock their keys in the same order, so they can't deadlock.
        sort_by(&mut keys, Ord::cmp);
        let handles: Vec<_> = keys.iter().map(|key| self.handle(key)).collect();

        let exclusively = async {
            let mut guards = Vec::new();
            for handle in &handles {
                guards.push(handle.mutex.lock(request).await);
            }
            step.await
        };

        match select(pin!(exclusively), pin!(request.cancelled.notified())).await {
            Either::Left((output, _)) => output,
            Either::Right(_) => Err(StoreError::unanswered(
                "the store did not answer in time, so the request was cancelled to let a later \
                 request for the same key proceed",
            )),
        }
    }

    /// Returns a handle to a key's mutex without locking it. Creates the mutex if necessary.
    fn handle<'a>(&'a self, key: &'a str) -> Handle<'a> {
        let mutex = self.0.lock().entry(key.to_owned()).or_default().clone();
        Handle {
            mutex,
            _cleanup: RemoveUnused { all: self, key },
        }
    }
}

#[derive(Default)]
struct KeyMutex {
    fifo: tokio::sync::Mutex<()>,
    /// The step that most recently locked `fifo`. Cancelling a finished step has no effect.
    running: Mutex<Option<Arc<StepRequest>>>,
}

impl KeyMutex {
    async fn lock(&self, request: &Arc<StepRequest>) -> MutexGuard<'_, ()> {
        // Reuse the same future after each timeout, so that the step keeps its place in the queue.
        let mut locking = pin!(self.fifo.lock());
        let guard = loop {
            let Some(patience) = request.patience() else {
                break locking.await;
            };
            if let Ok(guard) = timeout(patience, &mut locking).await {
                break guard;
            }

            if let Some(running) = &*self.running.lock()
                && request.may_cancel(running)
            {
                running.cancelled.notify_one();
            }
        };

        *self.running.lock() = Some(request.clone());
        guard
    }
}

/// A handle to the mutex of a key. Dropping the last handle removes the mutex from the map.
struct Handle<'a> {
    mutex: Arc<KeyMutex>,
    /// Must be dropped after `mutex`, so that this handle's reference is no longer counted.
    _cleanup: RemoveUnused<'a>,
}

/// Removes the mutex of a key when dropped, unless a step has a handle to it.
struct RemoveUnused<'a> {
    all: &'a KeyMutexes,
    key: &'a str,
}

impl Drop for RemoveUnused<'_> {
    fn drop(&mut self) {
        // Steps only clone the `Arc` while the map is locked, so the count can't increase between
        // the check and the removal.
        let mut all = self.all.0.lock();
        let is_unused = |mutex| Arc::strong_count(mutex) == 1;
        if all.get(self.key).is_some_and(is_unused) {
            all.remove(self.key);
        }
    }
}
