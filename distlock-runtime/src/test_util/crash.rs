//! `TestStore::crash`, which simulates a crash after a function has returned but before its result
//! is saved.
//!
//! The simulated process has its own lock managers, which use a clone of the store. One of them is
//! put in scope, and the others stand in for the lock managers that the application supplies.
//!
//! The first request that would save a result sets `has_crashed`. From then on, all requests from
//! these lock managers hang, and the call's future is leaked. In `crash_at_each_await`, a `Round`
//! chooses when to crash instead.

use std::collections::HashMap;
use std::future::poll_fn;
use std::mem::ManuallyDrop;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use futures_util::future::{Either, select};
use futures_util::{FutureExt, StreamExt};
use tokio::sync::watch;

use super::TestStore;
use super::crash_points::Round;
use crate::LockManager;
use crate::base::sync::Mutex;
use crate::call::Engine;
use crate::manager::scope::{INTERCEPTOR, Interceptor};
use crate::store::{Lock, Store};

impl TestStore {
    /// Runs an idempotent call in a simulated process, and crashes it just before the result is
    /// saved.
    ///
    /// This is the worst time for a crash, because the function has already returned. To test every
    /// crash point, or to test a function that returns an `Err`, call this method inside
    /// [`crash_at_each_await`](super::crash_at_each_await). Dropping the returned future also
    /// crashes the process.
    ///
    /// `call` runs in the [scope](LockManager::scope) of the simulated process's lock manager, and
    /// receives that lock manager as its argument. It may also use your own lock manager, if you
    /// built it on a clone of this store. Your lock manager isn't affected by the crash, so you can
    /// use it for the retry.
    ///
    /// As in a real crash, none of the call's destructors run, and `on_drop = finish` has no
    /// effect. However, the call's locks are released immediately, so that the test doesn't have to
    /// wait for their `ttl`.
    ///
    /// # Panics
    ///
    /// Panics if the call finishes without trying to save a result in this store, or if it saves
    /// the result from a task that it has spawned. Inside `crash_at_each_await`, this method panics
    /// only if the call sends no requests to this store.
    ///
    /// # Examples
    ///
    /// ```
    /// use distlock::test_util::TestStore;
    /// use distlock::{LockError, LockManager, distributed_lock};
    ///
    /// #[distributed_lock(key = "order:<id>", idempotent = "24h", at_most_once)]
    /// async fn ship(id: u64) -> Result<u32, LockError> { Ok(7) }
    ///
    /// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), LockError> {
    /// let store = TestStore::new();
    /// let locks = LockManager::builder().store(store.clone()).build().await?;
    /// store.crash(|_| ship(42)).await;
    /// assert!(matches!(locks.scope(ship(42)).await, Err(LockError::InDoubt { .. })));
    /// # Ok(()) }
    /// ```
    pub async fn crash<F: Future>(&self, call: impl FnOnce(LockManager) -> F) {
        let (has_crashed, mut crash) = watch::channel(false);
        let mut store = self.clone();
        store.has_crashed = Some(has_crashed);
        store.round = store.round.filter(|round| round.claim());
        let round = store.round.clone();

        let process = Process(Arc::new(Managers {
            owner: format!("crashed/{}", fastrand::u32(..)),
            store,
            replaced: Mutex::default(),
            has_seen_other_store: AtomicBool::new(false),
        }));
        let managers = process.0.clone();
        let locks = LockManager::on_store(managers.store.clone(), &managers.owner);
        let interceptor = Interceptor {
            own: locks.clone(),
            replace: Arc::new(move |engine| managers.in_place_of(engine)),
        };
        let call = INTERCEPTOR.sync_scope(interceptor.clone(), || call(locks.clone()));

        // Never drop the call, because a real crash wouldn't run its destructors.
        let mut call =
            ManuallyDrop::new(Box::pin(INTERCEPTOR.scope(interceptor, locks.scope(call))));
        let is_tested = if let Some(round) = round {
            run_to_point(call.as_mut(), &round).await;
            round.crash().is_some() || round.has_seen_a_request()
        } else {
            select(call.as_mut(), pin!(crash.wait_for(|has| *has).map(drop)))
                .map(|first| matches!(first, Either::Right(_)))
                .await
        };

        let has_seen_other_store = process.0.has_seen_other_store.load(Ordering::Relaxed);
        assert!(
            is_tested || !has_seen_other_store,
            "could not simulate a crash because the call used a lock manager on another store; \
             build the lock manager with `LockManager::builder().store(store.clone())`"
        );
        assert!(
            is_tested,
            "could not simulate a crash because the call finished without trying to save a result. \
             Check that the call is idempotent, succeeds, and isn't replaying a saved result. Also \
             check that its lock request is built inside the closure and doesn't run in a spawned \
             task. To crash a call that returns an error, use `crash_at_each_await`"
        );
    }
}

/// Polls `call` until it finishes or reaches the crash point that `round` chose.
async fn run_to_point(mut call: Pin<&mut impl Future>, round: &Round) {
    poll_fn(|cx| {
        if call.as_mut().poll(cx).is_ready() || round.reach_point() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
    .await;
}

/// The lock managers of the simulated process.
struct Managers {
    store: TestStore,
    owner: String,
    /// The stand-ins for the application's lock managers, keyed by the original engine's `number`.
    replaced: Mutex<HashMap<u64, Arc<Engine>>>,
    has_seen_other_store: AtomicBool,
}

impl Managers {
    /// Returns the engine that the simulated process uses instead of `engine`. An engine that uses
    /// a different store is returned unchanged.
    fn in_place_of(&self, engine: Arc<Engine>) -> Arc<Engine> {
        if !self.store.is(&*engine.store) {
            self.has_seen_other_store.store(true, Ordering::Relaxed);
            return engine;
        }
        if *engine.owner == self.owner {
            return engine;
        }

        let mut replaced = self.replaced.lock();
        let stand_in = replaced.entry(engine.number).or_insert_with(|| {
            let store = Arc::new(self.store.clone());
            Arc::new(Engine::new(store, &self.owner, engine.defaults))
        });
        stand_in.clone()
    }
}

/// The simulated process. Dropping this value crashes the process and releases its locks.
struct Process(Arc<Managers>);

impl Drop for Process {
    fn drop(&mut self) {
        let Managers { store, owner, .. } = &*self.0;
        if let Some(has_crashed) = &store.has_crashed {
            has_crashed.send_replace(true);
        }

        // One poll is enough, because the memory store immediately returns all locks in a single
        // page.
        let Some(Some(Ok(locks))) = store.memory.list("", Duration::ZERO).next().now_or_never()
        else {
            return;
        };

        for lock in locks {
            for holder in lock.holders.iter().filter(|holder| holder.owner == *owner) {
                let lock = [Lock::new(
                    &lock.key,
                    holder.token.as_deref().unwrap_or_default(),
                    Duration::ZERO,
                )];
                // The memory store replies without waiting, so one poll completes the release.
                let _ = store.memory.release(&lock, &|_, _| ()).now_or_never();
            }
        }
    }
}
