//! Non-poisoning wrappers around the standard library's locks.
//!
//! A panic on one thread must not cause other calls to lose their leases.
//!
//! [`when`] is an async condition variable.

use std::sync::{PoisonError, RwLockReadGuard, RwLockWriteGuard};

use tokio::sync::Notify;

// `tests/interleavings` compiles some files with loom's versions of these types. Those files must
// import their atomics from here, so that loom can see them.
pub(crate) use std::sync::{MutexGuard, atomic};

#[derive(Debug, Default)]
pub(crate) struct Mutex<T>(std::sync::Mutex<T>);

impl<T> Mutex<T> {
    pub(crate) const fn new(value: T) -> Mutex<T> {
        Mutex(std::sync::Mutex::new(value))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn into_inner(self) -> T {
        self.0.into_inner().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug, Default)]
pub(crate) struct RwLock<T>(std::sync::RwLock<T>);

impl<T> RwLock<T> {
    pub(crate) fn new(value: T) -> RwLock<T> {
        RwLock(std::sync::RwLock::new(value))
    }

    pub(crate) fn read(&self) -> RwLockReadGuard<'_, T> {
        self.0.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn write(&self) -> RwLockWriteGuard<'_, T> {
        self.0.write().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Waits until `check` returns a value. `check` runs immediately, and again after each call to
/// `changed.notify_waiters()`.
pub(crate) async fn when<T>(changed: &Notify, check: impl Fn() -> Option<T>) -> T {
    loop {
        // Create the future before the check, so that a notification between the check and the
        // `await` isn't lost. The future observes `notify_waiters` even before its first poll.
        let notified = changed.notified();
        if let Some(value) = check() {
            return value;
        }
        notified.await;
    }
}
