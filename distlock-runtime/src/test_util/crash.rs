//! `TestStore::crash`, which simulates a crash after a function has returned but before its result
//! is saved.
//!
//! The simulated process has its own lock managers, which use a clone of the store. One of them is
//! put in scope, and the others stand in for the lock managers that the application supplies.
//!
//! The first request that would save a result crashes the [`Victim`]. From then on, all requests from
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

use futures_util::future::select;
use futures_util::{FutureExt, StreamExt};

use super::TestStore;
use super::crash_points::Round;
use super::victim::Victim;
use crate::LockManager;
use crate::base::clock::Time;
use crate::base::sync::Mutex;
use crate::call::Engine;
use crate::manager::scope::{INTERCEPTOR, Interceptor};
use crate::store::{Holder, Lock, Store};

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
    /// wait for their `ttl`. A suspended lock stays held, and so does a lock until its `min_hold` is
    /// over.
    ///
    /// # Panics
    ///
    /// Panics if the call finishes without trying to save a result in this store, or if it saves
    /// the result from a task that it has spawned. Inside `crash_at_each_await`, this method panics
    /// only if the call sends no requests to this store.
    ///
    /// Also panics if the call is `blocking`, because it has no `.await` at which it could stop.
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
        let (victim, mut store) = (Arc::new(Victim::new()), self.clone());
        store.victim = Some(victim.clone());
        store.round = store.round.filter(|round| round.claim());
        let round = store.round.clone();

        let process = Process(Arc::new(Managers {
            owner: format!("crashed/{}", fastrand::u32(..)),
            store,
            replaced: Mutex::default(),
            min_holds: Arc::default(),
            has_seen_other_store: AtomicBool::new(false),
        }));
        let managers = process.0.clone();
        let locks = LockManager::on_store(managers.store.clone(), &managers.owner);
        managers.adopt(&locks.engine);
        let interceptor = Interceptor {
            own: locks.clone(),
            replace: Arc::new(move |engine| managers.in_place_of(engine)),
        };
        let call = INTERCEPTOR.sync_scope(interceptor.clone(), || call(locks.clone()));

        // Never drop the call, because a real crash wouldn't run its destructors.
        let mut call =
            ManuallyDrop::new(Box::pin(INTERCEPTOR.scope(interceptor, locks.scope(call))));
        let has_crashed = if let Some(round) = round {
            run_to_point(call.as_mut(), &round).await;
            round.crash().is_some()
        } else {
            // A blocking function on its own thread returns just after the crash.
            select(call.as_mut(), pin!(victim.crashed())).await;
            victim.has_crashed()
        };

        assert!(
            !victim.is_blocking(has_crashed),
            "could not simulate a crash because the call is `blocking`, so it has no `.await` at \
             which it could stop; test it by killing a real process instead"
        );

        // In `crash_at_each_await`, an earlier crash decides how far this call gets.
        let is_tested = has_crashed || self.round.is_some() && victim.has_sent_a_request();
        let has_seen_other_store = process.0.has_seen_other_store.load(Ordering::Relaxed);
        assert!(
            is_tested || !has_seen_other_store,
            "could not simulate a crash because the call used a lock manager on another store; \
             build the lock manager with `LockManager::builder().store(store.clone())`"
        );
        assert!(
            is_tested || self.round.is_none(),
            "could not simulate a crash because the call sent no request to the store. Check that it \
             isn't `blocking` and doesn't run in a spawned task, and that its lock request is built \
             inside the closure"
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
    /// The token and the end of each `min_hold` that has begun in this process.
    min_holds: Arc<Mutex<Vec<(String, Time)>>>,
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
            let stand_in = Engine::new(store, &self.owner, engine.defaults);
            self.adopt(&stand_in);
            Arc::new(stand_in)
        });
        stand_in.clone()
    }

    fn adopt(&self, engine: &Engine) {
        engine.min_holds.get_or_init(|| self.min_holds.clone());
    }

    /// Returns how much longer the lock with this token has to stay held.
    fn rest_of_min_hold(&self, token: &str) -> Duration {
        let min_holds = self.min_holds.lock();
        let own = min_holds.iter().rfind(|(known, _)| known == token);
        own.map_or(Duration::ZERO, |(_, end)| end.remaining())
    }
}

/// The simulated process. Dropping this value crashes the process and releases its locks.
struct Process(Arc<Managers>);

impl Drop for Process {
    fn drop(&mut self) {
        let Managers { store, owner, .. } = &*self.0;
        if let Some(victim) = &store.victim {
            victim.crash();
        }

        // One poll is enough, because the memory store immediately returns all locks in a single
        // page.
        let Some(Some(Ok(locks))) = store.memory.list("", Duration::ZERO).next().now_or_never()
        else {
            return;
        };

        for lock in locks {
            let is_own = |holder: &&Holder| holder.owner == *owner && !holder.is_suspended();
            for holder in lock.holders.iter().filter(is_own) {
                let token = holder.token.as_deref().unwrap_or_default();
                let rest = self.0.rest_of_min_hold(token);
                let lock = [Lock {
                    mode: holder.mode,
                    ..Lock::new(&lock.key, token, rest)
                }];

                // The memory store replies without waiting, so one poll completes either request.
                let _ = if rest.is_zero() {
                    store.memory.release(&lock, &|_, _| ()).now_or_never()
                } else {
                    store.memory.renew(&lock, &|_, _| ()).now_or_never()
                };
            }
        }
    }
}
