//! `TestStore::crash`: simulates a crash between a function's return and the save of its result.
//!
//! The "process" is a separate lock manager on a clone of the store. The first request that would
//! save a result sets `has_crashed`. From then on its requests hang, and the call is leaked.

use std::mem::ManuallyDrop;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};
use futures_util::{FutureExt, StreamExt};
use tokio::sync::watch;

use super::TestStore;
use crate::LockManager;
use crate::store::{Lock, Store};

impl TestStore {
    /// Runs an idempotent call in a process of its own, and kills that at the worst moment: the
    /// function has returned, and its result isn't saved yet. To kill it earlier, drop this future,
    /// for example with `tokio::time::timeout`.
    ///
    /// `call` runs in the [scope](LockManager::scope) of the process's lock manager, and also gets
    /// that as its argument. As in a real crash, nothing of the call is dropped, and
    /// `on_drop = finish` doesn't help. Its locks are free at once, so the test needn't wait for
    /// their `ttl`.
    ///
    /// # Panics
    ///
    /// If the call ends without trying to save a result.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::test_util::TestStore;
    /// use distlock::{LockError, LockManager, distributed_lock};
    ///
    /// #[distributed_lock(key = "order:<id>", idempotent = "24h", at_most_once)]
    /// async fn pay(id: u64) -> Result<u32, LockError> { Ok(7) }
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), LockError> {
    /// let store = TestStore::new();
    /// let locks = LockManager::builder().store(store.clone()).build().await?;
    /// store.crash(|_| pay(42)).await;
    /// assert!(matches!(locks.scope(pay(42)).await, Err(LockError::InDoubt { .. })));
    /// # Ok(()) }
    /// ```
    pub async fn crash<F: Future>(&self, call: impl FnOnce(LockManager) -> F) {
        let (has_crashed, mut crash) = watch::channel(false);
        let mut store = self.clone();
        store.has_crashed = Some(has_crashed);
        let process = Process {
            owner: format!("crashed/{}", fastrand::u32(..)),
            store,
        };
        let locks = LockManager::on_store(process.store.clone(), &process.owner);
        // A crash runs no destructors.
        let mut call = ManuallyDrop::new(Box::pin(locks.scope(call(locks.clone()))));
        let has_crashed = select(call.as_mut(), pin!(crash.wait_for(|has| *has).map(drop)))
            .map(|first| matches!(first, Either::Right(_)))
            .await;
        assert!(
            has_crashed,
            "the call has ended without a result to save, so it couldn't crash before that"
        );
    }
}

/// The simulated process. Dropping it crashes it, and frees the locks of its `owner`.
struct Process {
    store: TestStore,
    owner: String,
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Some(has_crashed) = &self.store.has_crashed {
            has_crashed.send_replace(true);
        }
        // The memory store replies without waiting, in one page.
        let Some(Some(Ok(locks))) = self
            .store
            .memory
            .list("", Duration::ZERO)
            .next()
            .now_or_never()
        else {
            return;
        };
        for lock in locks {
            for holder in lock
                .holders
                .iter()
                .filter(|holder| holder.owner == self.owner)
            {
                let lock = [Lock::new(
                    &lock.key,
                    holder.token.as_deref().unwrap_or_default(),
                    Duration::ZERO,
                )];
                let _ = self.store.memory.release(&lock, &|_, _| ()).now_or_never();
            }
        }
    }
}
