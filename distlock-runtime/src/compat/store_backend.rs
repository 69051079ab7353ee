//! An adapter that wraps a [`Store`] in a [`Backend`]. It is used for `MemoryBackend`,
//! `TestBackend` and the backend returned by `LockManager::backend`.

use std::fmt;
use std::future::poll_fn;
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::Duration;

use tokio::sync::mpsc;

use super::backend::{
    Acquired, AcquiredAll, Attempt, Backend, Entry, Listener, Released, Renewed, Replies,
    RouteSlot, Turn, WeakLost, split,
};
use super::waiters::Waiters;
use crate::base::erased::boxed;
use crate::base::sync::Mutex;
use crate::store::{
    self, Answer, Boxed, Grant, Lock, LockMode, Refusal, Reply, Store, StoreError, WaitEvent,
};
use crate::{FencingToken, LockManager};

/// A placeholder for the holder's token. A `Backend` reports this token when it refuses a lock, but
/// a store's `Refusal` doesn't include it.
const UNKNOWN_TOKEN: &str = "00000000-0000-4000-8000-000000000000";

/// A lock that is never acquired, used to ask a store what it supports.
const PROBE: Lock<'static> = Lock::new("probe", UNKNOWN_TOKEN, Duration::from_secs(30));

/// Adapts a [`Store`] to the [`Backend`] trait.
#[derive(Clone, Default)]
pub struct StoreBackend<S> {
    pub(super) store: S,
    /// The lock manager that owns the store, and runs its background work. `None` if only this
    /// backend uses the store.
    manager: Option<LockManager>,
    waiters: Arc<Waiters>,
    /// The lost-lock callbacks that are already registered with the store.
    registered: Arc<Mutex<Vec<WeakLost>>>,
}

impl<S: Default> StoreBackend<S> {
    /// Creates an empty backend.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }
}

impl StoreBackend<Arc<dyn Store>> {
    pub(super) fn of(manager: &LockManager) -> Self {
        StoreBackend {
            store: manager.store(),
            manager: Some(manager.clone()),
            waiters: Arc::default(),
            registered: Arc::default(),
        }
    }
}

impl<S: Store> Backend for StoreBackend<S> {
    fn prepare(&self) -> Reply<'_, ()> {
        self.store.connect()
    }

    fn reuses_values(&self) -> bool {
        self.store.wait(PROBE, &|_| ()).is_some()
    }

    fn acquires_all_at_once(&self) -> bool {
        self.reuses_values()
    }

    fn only_exclusive(&self) -> Option<&'static str> {
        self.store
            .check(&Lock {
                mode: LockMode::Read,
                ..PROBE
            })
            .err()
            .map(|_| "this backend only supports exclusive locks")
    }

    fn __store(&self) -> Option<Arc<dyn Store>> {
        self.manager.as_ref().map(LockManager::store)
    }

    fn acquire<'a>(
        &'a self,
        entry: Entry<'a>,
        attempt: Attempt,
        _: RouteSlot<'a>,
    ) -> Reply<'a, Acquired> {
        boxed(async move {
            let lock = Lock {
                asked_before: attempt == Attempt::Repeated,
                ..self.lock(&entry)
            };
            Ok(match self.ask(&[lock]).await? {
                Ok(grant) => Acquired::Granted(grant.fencing_token),
                Err(by) => Acquired::Held {
                    value: self.value(by.plain_holder()),
                    remaining: by.remaining,
                },
            })
        })
    }

    fn acquire_all<'a>(
        &'a self,
        entries: &'a [Entry<'a>],
        _: RouteSlot<'a>,
    ) -> Reply<'a, AcquiredAll> {
        boxed(async move {
            Ok(match self.ask(&self.locks(entries)).await {
                Ok(Ok(grant)) => AcquiredAll::Granted(grant.fencing_token),
                Ok(Err(by)) => AcquiredAll::Held {
                    index: by.index,
                    value: self.value(by.plain_holder()),
                    remaining: by.remaining,
                },
                Err(error) if error.is_foreign() => AcquiredAll::Foreign {
                    index: error.index(),
                    found: error.to_string(),
                },
                Err(error) => return Err(error),
            })
        })
    }

    fn wait<'a>(&'a self, entry: Entry<'a>, _: RouteSlot<'a>) -> Reply<'a, Turn> {
        boxed(async move {
            let first = self.waiters.join(&entry);
            let grant = match self.ask_in_queue(self.lock(&entry)).await? {
                Ok(grant) => grant,
                Err(by) => {
                    return Ok(Turn::Waits {
                        value: self.value(by.plain_holder()),
                        remaining: by.remaining,
                        first,
                    });
                }
            };
            self.waiters.leave(&entry);
            // The next waiter may be able to share the lock.
            if entry.kind.is_shared() {
                self.waiters.wake_first(entry.key);
            }
            Ok(Turn::Come {
                fencing_token: grant.fencing_token,
                others: grant.contended,
            })
        })
    }

    fn listen<'a>(&'a self, waiter: &'a str, listener: &'a dyn Listener) -> Boxed<'a, StoreError> {
        boxed(async move { self.waiters.listen(waiter, listener).await })
    }

    fn mint<'a>(&'a self, entries: &'a [Entry<'a>]) -> Reply<'a, Option<FencingToken>> {
        boxed(async move {
            let mut highest = None;
            for entry in entries {
                let Some(token) = self.store.fencing_token(self.lock(entry)).await? else {
                    return Ok(None);
                };
                highest = highest.max(Some(token));
            }
            if entries.len() == 1 {
                return Ok(highest);
            }
            // The keys may be on servers with separate counters, so a later holder could receive a
            // lower token. To rule this out, check that each key's next token is at least
            // `highest`.
            for entry in entries {
                let Some(token) = self.store.fencing_token(self.lock(entry)).await? else {
                    return Ok(None);
                };
                if Some(token) < highest {
                    return Err(StoreError::permanent(
                        "one key's fencing tokens lag behind those of the other keys; request the \
                         fencing token in `acquire_all` instead",
                    ));
                }
            }
            Ok(highest)
        })
    }

    fn renew<'a>(&'a self, entries: &'a [Entry<'a>]) -> Replies<'a, Renewed> {
        boxed(async move {
            let renewed = |answer: Result<_, StoreError>| match answer {
                Ok(store::Renewed::Extended) => Ok(Renewed::Extended),
                Err(error) if !error.is_revoked() => Err(error),
                _ => Ok(Renewed::NotHeld),
            };
            self.batch(entries, S::renew).await.map(renewed).collect()
        })
    }

    fn release<'a>(&'a self, entry: Entry<'a>) -> Reply<'a, Released> {
        boxed(async move {
            self.release_all(&[entry])
                .await
                .pop()
                .unwrap_or_else(no_answer)
        })
    }

    fn release_all<'a>(&'a self, entries: &'a [Entry<'a>]) -> Replies<'a, Released> {
        boxed(async move {
            let answers = self.batch(entries, S::release).await;
            answers
                .zip(entries)
                .map(|(answer, entry)| Ok(self.released(entry, answer?.held)))
                .collect()
        })
    }
}

impl<S: Store> StoreBackend<S> {
    /// Makes one attempt to acquire `locks`.
    async fn ask(&self, locks: &[Lock<'_>]) -> Result<Result<Grant, Refusal>, StoreError> {
        let answer = granted(self.store.acquire(locks).await?)?;
        // `unsettled` means that the store might hold one of our locks despite the refusal. A
        // backend whose `reuses_values` is false has to clean up such locks itself, so release them
        // here.
        if answer.as_ref().is_err_and(|refusal| refusal.unsettled) && !self.reuses_values() {
            self.store.release(locks, &|_, _| ()).await;
        }
        Ok(answer)
    }

    /// Joins the store's queue and returns the first reply. The store tracks waiters by token, so
    /// the caller keeps its place after the store's future is dropped.
    async fn ask_in_queue(&self, lock: Lock<'_>) -> Result<Result<Grant, Refusal>, StoreError> {
        let (sender, mut answers) = mpsc::channel(1);
        let report = |event: WaitEvent<'_>| match event {
            WaitEvent::Asking => {}
            WaitEvent::Refused(refusal) => _ = sender.try_send(Ok(Err(refusal.clone()))),
            WaitEvent::Failed(error) => _ = sender.try_send(Err(error.clone())),
        };
        let Some(mut waiting) = self.store.wait(lock, &report) else {
            return self.ask(&[lock]).await;
        };
        poll_fn(|context| match waiting.as_mut().poll(context) {
            Poll::Ready(answer) => Poll::Ready(answer.and_then(granted)),
            Poll::Pending => answers.try_recv().map_or(Poll::Pending, Poll::Ready),
        })
        .await
    }

    /// Sends a batch and returns the answers in the order of `entries`. The store may answer in any
    /// order.
    async fn batch<T: Send + Sync>(
        &self,
        entries: &[Entry<'_>],
        send: for<'a> fn(&'a S, &'a [Lock<'a>], Answer<'a, T>) -> Boxed<'a, ()>,
    ) -> impl Iterator<Item = Result<T, StoreError>> {
        let slots: Vec<_> = entries.iter().map(|_| OnceLock::new()).collect();
        let answer = |index: usize, answer| {
            if let Some(slot) = slots.get(index) {
                slot.get_or_init(|| answer);
            }
        };
        send(&self.store, &self.locks(entries), &answer).await;
        slots
            .into_iter()
            .map(|slot| slot.into_inner().unwrap_or_else(no_answer))
    }

    /// Removes `entry` from the waiters, wakes the next waiter, and converts the store's reply.
    fn released(&self, entry: &Entry<'_>, held: bool) -> Released {
        if !self.waiters.leave(entry) && !held {
            return Released::NotHeld;
        }
        self.waiters.wake_first(entry.key);
        if held {
            Released::Freed
        } else {
            Released::Left
        }
    }

    fn locks<'a>(&self, entries: &[Entry<'a>]) -> Vec<Lock<'a>> {
        entries.iter().map(|entry| self.lock(entry)).collect()
    }

    /// Converts an entry to a lock. If no lock manager owns the store, this also registers the
    /// entry's lost-lock callback.
    fn lock<'a>(&self, entry: &Entry<'a>) -> Lock<'a> {
        if let (Some(lost), None) = (entry.lost, &self.manager) {
            self.register(lost);
        }
        let (token, owner) = split(entry.value);
        Lock {
            mode: entry.kind,
            // If no lock manager owns the store, use the whole `<token>/<owner>` value as the
            // owner's name. The store reports that name in a refusal, which lets us return the
            // holder's real token.
            owner: if self.manager.is_some() {
                owner
            } else {
                entry.value
            },
            timeout: entry.timeout,
            fenced: entry.fencing.is_some(),
            waits: if entry.kind.is_shared() {
                entry.waiter.is_some()
            } else {
                !entry.value.ends_with('/')
            },
            asked_before: true,
            next_try: entry.returning,
            ..Lock::new(entry.key, token, entry.ttl)
        }
    }

    /// Converts the holder's name from a `Refusal` to the `<token>/<owner>` format that a `Backend`
    /// returns.
    fn value(&self, holder: String) -> String {
        if self.manager.is_some() {
            format!("{UNKNOWN_TOKEN}/{holder}")
        } else {
            holder
        }
    }

    /// Registers the callback through which a `TestStore` reports lost locks to a lock manager.
    /// `TestStore` saves the callback as soon as `run_in_background` is called, and has no
    /// background work, so the returned future can be dropped.
    fn register(&self, lost: &WeakLost) {
        let mut registered = self.registered.lock();
        registered.retain(|known| known.strong_count() > 0);
        if !registered.iter().any(|known| known.ptr_eq(lost)) {
            registered.push(lost.clone());
            if let Some(lost) = lost.upgrade() {
                drop(self.store.run_in_background(lost));
            }
        }
    }
}

impl<S: fmt::Debug> fmt::Debug for StoreBackend<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.store.fmt(f)
    }
}

fn granted(acquired: store::Acquired) -> Result<Result<Grant, Refusal>, StoreError> {
    match acquired {
        store::Acquired::Granted(grant) => Ok(Ok(grant)),
        store::Acquired::Refused(refusal) => Ok(Err(refusal)),
        store::Acquired::Done(_) => Err(StoreError::permanent(
            "the store unexpectedly returned a saved result for a call that isn't idempotent",
        )),
    }
}

fn no_answer<T>() -> Result<T, StoreError> {
    Err(StoreError::unanswered(
        "the store didn't return a response for this lock",
    ))
}
