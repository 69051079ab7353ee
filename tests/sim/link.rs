pub(super) mod batches;
pub(super) mod disruptions;
pub(super) mod fault;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::Poll;
use std::time::Duration;

use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use self::batches::{Batches, Kind};
use self::disruptions::{Cause, Disruptions};
use self::fault::PlannedFault;
use super::{Process, tokens};
use crate::FencingToken;
use crate::builtin::MemoryStore;
use crate::store::{
    Acquired, Answer, Boxed, Capabilities, Holder, Lock, LockStatus, MarkChange, OnWaitEvent,
    OwnedLock, Released, Renewed, Shard, Store, StoreError, Unsupported, WaitEvent,
};

/// The longest time for which a message is in flight, unless it is delayed.
const MAX_TRANSIT: Duration = Duration::from_millis(2);

/// A store behind a simulated network, which delays or drops requests and replies. A request in
/// flight is still delivered if its sender crashes or is cancelled.
#[derive(Clone)]
pub(super) struct Link {
    pub(super) server: Arc<Server>,
    /// The probability that a request is lost. Replies are lost with the same probability.
    pub(super) lost: f64,
    /// The fraction of requests and replies that are delayed.
    pub(super) late: f64,
    pub(super) flaw: Option<Flaw>,
    pub(super) batches: Option<Arc<Batches>>,
}

/// A deliberate bug that the simulation must detect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Flaw {
    /// A release frees the lock regardless of who holds it.
    ReleasesAnybody,
    /// A lock expires earlier than it should.
    ShortLease,
    /// A failed renewal is treated as successful.
    IgnoresFailedRenewals,
    /// Releases sometimes have no effect, so a dropped call can leak its lock.
    LeavesLocksBehind,
    /// A result is saved even though another caller holds the lock.
    SavesForAnybody,
    /// A transfer succeeds even if nobody holds the lock.
    TransfersFreeLocks,
}

pub(super) struct Server {
    pub(super) process: Arc<Process>,
    pub(super) locks: Arc<MemoryStore>,
    /// Whether the requests that acquire and release a lock also create and delete its at-most-once
    /// marker.
    pub(super) carries_marks: AtomicBool,
    /// The number of requests that were sent to the server.
    pub(super) requests: AtomicUsize,
    /// The sequence numbers of the read-only requests.
    pub(super) reads: Mutex<BTreeSet<usize>>,
    /// The number of requests that the server has answered.
    pub(super) answered: watch::Sender<usize>,
    pub(super) fault: OnceLock<PlannedFault>,
    /// Extra latency for each request and each reply.
    pub(super) latency: OnceLock<Duration>,
    /// Extra latency for single requests, by sequence number.
    pub(super) delays: Mutex<BTreeMap<usize, Duration>>,
    /// The error with which the server rejects every result, while it still renews locks.
    pub(super) save_error: Mutex<Option<StoreError>>,
    /// The server is unreachable until this time.
    cut: Mutex<Option<Instant>>,
    /// The processes that can't reach the server, by name, each with the time until which it can't.
    isolated: Mutex<BTreeMap<usize, Instant>>,
    /// The error with which the server rejects every attempt to replace a value.
    pub(super) replace_error: Mutex<Option<StoreError>>,
    /// The error with which the server rejects every read of a result.
    pub(super) read_error: Mutex<Option<StoreError>>,
    pub(super) disruptions: Disruptions,
    /// The number of in-flight requests for each token.
    on_their_way: Mutex<BTreeMap<String, usize>>,
}

pub(super) fn owned(locks: &[Lock<'_>]) -> Vec<OwnedLock> {
    locks.iter().map(OwnedLock::new).collect()
}

/// Makes the server's copy of `locks`, including their at-most-once markers. The markers are copied
/// rather than shared, so the caller doesn't see the server's changes until a reply arrives and
/// [`confirm_marks`] runs.
fn sent(locks: &[Lock<'_>]) -> Vec<OwnedLock> {
    let copy = |lock: &Lock<'_>| {
        let mark = lock.mark.map(|mark| {
            Arc::new(MarkChange::new(
                mark.key.clone(),
                mark.text.clone(),
                mark.keep,
            ))
        });
        OwnedLock::new(&Lock {
            mark: mark.as_ref(),
            ..*lock
        })
    };
    locks.iter().map(copy).collect()
}

fn confirm_marks(locks: &[Lock<'_>], sent: &[OwnedLock]) {
    for (lock, sent) in locks.iter().zip(sent) {
        if let (Some(mark), Some(sent)) = (lock.mark, sent.get().mark)
            && sent.is_confirmed()
        {
            mark.confirm();
        }
    }
}

impl Server {
    pub(super) fn new(process: Arc<Process>) -> Arc<Server> {
        Arc::new(Server {
            process,
            locks: Arc::new(MemoryStore::new()),
            carries_marks: true.into(),
            requests: AtomicUsize::new(0),
            reads: Mutex::default(),
            answered: watch::Sender::default(),
            fault: OnceLock::new(),
            latency: OnceLock::new(),
            delays: Mutex::default(),
            save_error: Mutex::default(),
            cut: Mutex::default(),
            isolated: Mutex::default(),
            replace_error: Mutex::default(),
            read_error: Mutex::default(),
            disruptions: Disruptions::default(),
            on_their_way: Mutex::default(),
        })
    }

    /// Makes the server unreachable for `time`.
    pub(super) fn cut(&self, time: Duration) {
        *self.cut.lock().unwrap() = Some(Instant::now() + time);
    }

    /// Makes the server unreachable for one process.
    #[cfg(feature = "idempotent")]
    pub(super) fn isolate(&self, process: &Process, time: Duration) {
        let until = Instant::now() + time;
        self.isolated.lock().unwrap().insert(process.name, until);
    }

    fn is_cut_for(&self, process: &Process) -> bool {
        let isolated = self.isolated.lock().unwrap().get(&process.name).copied();
        let until = isolated.max(*self.cut.lock().unwrap());
        until.is_some_and(|until| Instant::now() < until)
    }

    /// Fails if `lock` carries a result, and the server is rejecting results.
    fn accept_save(&self, sender: usize, lock: &Lock<'_>) -> Result<(), StoreError> {
        match (&lock.save, &*self.save_error.lock().unwrap()) {
            (Some(_), Some(error)) => {
                let cause = Cause::Rejected(lock.key.to_owned());
                self.disruptions.begin(sender, cause, Duration::ZERO);
                Err(error.clone())
            }
            _ => Ok(()),
        }
    }

    /// Runs one store operation, using the server's clock.
    pub(super) fn step<T>(&self, step: impl FnOnce(&MemoryStore) -> T) -> T {
        self.process.enter(super::APPLICATION, || step(&self.locks))
    }

    fn has_result(&self, key: &str) -> bool {
        let lock = Lock::new(key, "", Duration::ZERO);
        self.step(|store| now(store.result(lock)))
            .unwrap()
            .is_some()
    }

    fn count(&self, token: &str, change: impl Fn(usize) -> usize) {
        let mut on_their_way = self.on_their_way.lock().unwrap();
        let count = change(on_their_way.remove(token).unwrap_or(0));
        if count > 0 {
            on_their_way.insert(token.to_owned(), count);
        }
    }
}

/// Fails with `error`, if it is set.
fn check(error: &Mutex<Option<StoreError>>) -> Result<(), StoreError> {
    error.lock().unwrap().clone().map_or(Ok(()), Err)
}

/// Returns the output of a store future. Panics if the future isn't ready immediately.
pub(super) fn now<T>(mut answer: Boxed<'_, T>) -> T {
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    match answer.as_mut().poll(&mut context) {
        Poll::Ready(answer) => answer,
        Poll::Pending => unreachable!("the store has locks in memory"),
    }
}

impl Link {
    fn delay(&self) -> Duration {
        let late = fastrand::f64() < self.late;
        let micros = fastrand::u64(if late { 1_000..900_000 } else { 100..2_000 });
        Duration::from_micros(micros) + self.server.latency.get().copied().unwrap_or_default()
    }

    /// Sends a request, and waits for the answer.
    pub(super) async fn ask<T: Send + 'static>(
        &self,
        timeout: Duration,
        request: impl FnOnce(&Server) -> T + Send + 'static,
    ) -> Result<T, StoreError> {
        let number = self.server.requests.fetch_add(1, Ordering::Relaxed);
        let (answer, answered) = oneshot::channel();
        let extra = self.server.delays.lock().unwrap().remove(&number);
        let (there, back) = (self.delay() + extra.unwrap_or_default(), self.delay());
        let (request_is_lost, answer_is_lost) =
            (fastrand::f64() < self.lost, fastrand::f64() < self.lost);
        let (server, sender) = (self.server.clone(), super::here());

        if request_is_lost || answer_is_lost {
            (server.disruptions).begin(sender.name, Cause::Network, timeout.max(there));
        } else if there.max(back) > MAX_TRANSIT {
            (server.disruptions).begin(sender.name, Cause::Network, there + back);
        }

        drop(self.server.process.spawn(async move {
            tokio::time::sleep(there).await;
            if request_is_lost {
                return std::future::pending().await;
            }
            if server.is_cut_for(&sender) {
                let left = timeout.saturating_sub(there);
                server.disruptions.begin(sender.name, Cause::Network, left);
                return std::future::pending().await;
            }
            let done = match server.fault.get().filter(|fault| fault.request == number) {
                Some(fault) => fault.hit(&server, request).await,
                None => Some(request(&server)),
            };
            let Some(done) = done else {
                return std::future::pending().await;
            };
            server.answered.send_modify(|count| *count += 1);
            tokio::time::sleep(back).await;
            if answer_is_lost {
                return std::future::pending().await;
            }
            drop(answer.send(done));
        }));
        match tokio::time::timeout(timeout, answered).await {
            Ok(Ok(done)) => Ok(done),
            _ => Err(StoreError::unanswered("there was no answer in time")),
        }
    }

    /// Like `ask`, for a read-only request.
    async fn read<T: Send + 'static>(
        &self,
        timeout: Duration,
        request: impl FnOnce(&Server) -> T + Send + 'static,
    ) -> Result<T, StoreError> {
        let number = self.server.requests.load(Ordering::Relaxed);
        self.server.reads.lock().unwrap().insert(number);
        self.ask(timeout, request).await
    }

    /// Like `ask`, for a request that may acquire locks.
    async fn ask_for<T: Send + 'static>(
        &self,
        locks: Vec<OwnedLock>,
        request: impl FnOnce(&Server, Vec<Lock<'_>>) -> T + Send + 'static,
    ) -> Result<T, StoreError> {
        let timeout = locks[0].get().timeout;
        for lock in &locks {
            tokens::check_acquisition(&lock.get());
            self.server.count(lock.get().token, |count| count + 1);
        }
        let flaw = self.flaw;
        self.ask_in_batch(Kind::Acquisitions, timeout, move |server| {
            let short = |lock: &OwnedLock| {
                if flaw == Some(Flaw::ShortLease) {
                    lock.get().ttl / 2
                } else {
                    lock.get().ttl
                }
            };
            let done = request(
                server,
                locks
                    .iter()
                    .map(|lock| Lock {
                        ttl: short(lock),
                        ..lock.get()
                    })
                    .collect(),
            );
            for lock in &locks {
                server.count(lock.get().token, |count| count - 1);
            }
            done
        })
        .await
    }
}

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a simulated store")
    }
}

impl Store for Link {
    fn check(&self, _: &Lock<'_>) -> Result<(), Unsupported> {
        Ok(())
    }

    fn capabilities(&self, _: &str) -> Capabilities<'_> {
        let shard = Shard {
            has_polling_standbys: true,
            acquires_atomically: true,
            ..Shard::new(0, 4)
        };

        Capabilities {
            shard: Some(shard),
            carries_marks: self.server.carries_marks.load(Ordering::Relaxed),
            ..Capabilities::standalone(self)
        }
    }

    fn ping<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<(), StoreError>> {
        Box::pin(self.ask(lock.timeout, |_| ()))
    }

    fn acquire<'a>(&'a self, locks: &'a [Lock<'a>]) -> Boxed<'a, Result<Acquired, StoreError>> {
        for mark in locks.iter().filter_map(|lock| lock.mark) {
            mark.note_sent();
        }
        let sent = sent(locks);
        Box::pin(async move {
            let query = locks.iter().find_map(|lock| lock.mark_query);
            let mark_key = query.map(|query| query.key.clone());
            let acquire = move |server: &Server, locks: Vec<Lock<'_>>| {
                let acquired = server.step(|store| now(store.acquire(&locks)));
                let is_granted = matches!(acquired, Ok(Acquired::Granted(_)));
                let is_unmarked =
                    is_granted && mark_key.is_some_and(|key| !server.has_result(&key));
                (acquired, is_unmarked)
            };

            let (acquired, is_unmarked) = self.ask_for(sent.clone(), acquire).await?;
            confirm_marks(locks, &sent);
            if let Some(query) = query.filter(|_| is_unmarked) {
                query.note_absent();
            }
            acquired
        })
    }

    /// Polls at random intervals, as the Redis store does.
    fn wait<'a>(
        &'a self,
        lock: Lock<'a>,
        report: OnWaitEvent<'a>,
    ) -> Option<Boxed<'a, Result<Acquired, StoreError>>> {
        if lock.is_standby {
            return None;
        }

        Some(Box::pin(async move {
            loop {
                report(WaitEvent::Asking);
                let answer = self.ask_for(owned(&[lock]), |server, locks| {
                    server.step(|store| look(store, locks[0]))
                });
                match answer.await {
                    Ok(Acquired::Refused(refusal)) => report(WaitEvent::Refused(&refusal)),
                    Ok(acquired) => return Ok(acquired),
                    Err(error) => report(WaitEvent::Failed(&error)),
                }
                tokio::time::sleep(Duration::from_millis(fastrand::u64(1..300))).await;
            }
        }))
    }

    fn fencing_token<'a>(
        &'a self,
        lock: Lock<'a>,
    ) -> Boxed<'a, Result<Option<FencingToken>, StoreError>> {
        let owned = OwnedLock::new(&lock);
        let request =
            move |server: &Server| server.step(|store| now(store.fencing_token(owned.get())));
        Box::pin(async move { self.ask(lock.timeout, request).await? })
    }

    fn transfer<'a>(
        &'a self,
        from: &'a str,
        lock: Lock<'a>,
    ) -> Boxed<'a, Result<bool, StoreError>> {
        // An extension creates nothing, so its token may have been released by another process.
        if from == lock.token {
            let owned = OwnedLock::new(&lock);
            let request = move |server: &Server| {
                let lock = owned.get();
                server.step(|store| now(store.transfer(lock.token, lock)))
            };
            return Box::pin(async move { self.ask(lock.timeout, request).await? });
        }

        let (from, flaw) = (from.to_owned(), self.flaw);
        let request = move |server: &Server, locks: Vec<Lock<'_>>| {
            if flaw == Some(Flaw::TransfersFreeLocks) {
                drop(server.step(|store| now(store.acquire(&locks))));
            }
            server.step(|store| now(store.transfer(&from, locks[0])))
        };
        Box::pin(async move { self.ask_for(owned(&[lock]), request).await? })
    }

    fn result<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<Option<String>, StoreError>> {
        let owned = OwnedLock::new(&lock);
        Box::pin(async move {
            self.read(lock.timeout, move |server| {
                check(&server.read_error)?;
                server.step(|store| now(store.result(owned.get())))
            })
            .await?
        })
    }

    fn forget<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<bool, StoreError>> {
        let owned = OwnedLock::new(&lock);
        Box::pin(async move {
            self.ask(lock.timeout, move |server| {
                server.step(|store| now(store.forget(owned.get())))
            })
            .await?
        })
    }

    fn replace_result<'a>(
        &'a self,
        lock: Lock<'a>,
        old: Option<&'a str>,
        new: &'a str,
        keep: Duration,
    ) -> Boxed<'a, Result<Option<String>, StoreError>> {
        let owned = OwnedLock::new(&lock);
        let (old, new) = (old.map(str::to_owned), new.to_owned());
        let request = move |server: &Server| {
            check(&server.replace_error)?;
            server.step(|store| now(store.replace_result(owned.get(), old.as_deref(), &new, keep)))
        };
        Box::pin(async move { self.ask(lock.timeout, request).await? })
    }

    fn status<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<LockStatus, StoreError>> {
        let owned = OwnedLock::new(&lock);
        Box::pin(async move {
            self.read(lock.timeout, move |server| {
                server.step(|store| now(store.status(owned.get())))
            })
            .await?
        })
    }

    fn revoke_token<'a>(&'a self, lock: Lock<'a>) -> Boxed<'a, Result<Vec<Holder>, StoreError>> {
        let owned = OwnedLock::new(&lock);
        let request =
            move |server: &Server| server.step(|store| now(store.revoke_token(owned.get())));
        Box::pin(async move { self.ask(lock.timeout, request).await? })
    }

    fn renew<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Renewed>) -> Boxed<'a, ()> {
        Box::pin(async move {
            let sender = super::here().name;
            let renew = move |server: &Server, lock: &OwnedLock| {
                server.accept_save(sender, &lock.get())?;
                let renewed = Mutex::new(None);
                let answer = |_, answer| *renewed.lock().unwrap() = Some(answer);
                server.step(|store| now(store.renew(&[lock.get()], &answer)));
                renewed.into_inner().unwrap().unwrap()
            };
            let (all, timeout) = (owned(locks), locks[0].timeout);
            let answers = self.ask(timeout, move |server| {
                all.iter()
                    .map(|lock| renew(server, lock))
                    .collect::<Vec<_>>()
            });
            match answers.await {
                Ok(answers) => answers
                    .into_iter()
                    .enumerate()
                    .for_each(|(index, renewed)| answer(index, renewed)),
                Err(_) if self.flaw == Some(Flaw::IgnoresFailedRenewals) => {
                    (0..locks.len()).for_each(|index| answer(index, Ok(Renewed::Extended)));
                }
                Err(error) => (0..locks.len()).for_each(|index| answer(index, Err(error.clone()))),
            }
        })
    }

    fn release<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Released>) -> Boxed<'a, ()> {
        Box::pin(async move {
            locks.iter().for_each(tokens::check_release);
            let (flaw, sender) = (self.flaw, super::here().name);
            let release = move |server: &Server, lock: &OwnedLock| {
                tokens::check_release(&lock.get());
                if flaw == Some(Flaw::LeavesLocksBehind) && fastrand::bool() {
                    return Released {
                        held: true,
                        settled: true,
                    };
                }
                let released = Mutex::new(None);
                let answer = |_, answer: Result<Released, StoreError>| {
                    *released.lock().unwrap() = answer.ok();
                };
                let anybody = server.locks.holders(lock.get().key).pop();
                if let (Some(Flaw::SavesForAnybody), Some(token)) = (flaw, &anybody) {
                    server.step(|store| {
                        now(store.renew(
                            &[Lock {
                                token,
                                ..lock.get()
                            }],
                            &|_, _| (),
                        ));
                    });
                }
                let anybody = anybody.filter(|_| flaw == Some(Flaw::ReleasesAnybody));
                let token = anybody.as_deref().unwrap_or(lock.get().token);
                server.step(|store| {
                    now(store.release(
                        &[Lock {
                            token,
                            ..lock.get()
                        }],
                        &answer,
                    ));
                });
                let released = released.into_inner().unwrap().unwrap();
                Released {
                    settled: !server
                        .on_their_way
                        .lock()
                        .unwrap()
                        .contains_key(lock.get().token),
                    ..released
                }
            };
            let sent = sent(locks);
            let (all, timeout) = (sent.clone(), locks[0].timeout);
            let answers = self.ask_in_batch(Kind::Releases, timeout, move |server| {
                all.iter()
                    .map(|lock| {
                        server.accept_save(sender, &lock.get())?;
                        Ok(release(server, lock))
                    })
                    .collect::<Vec<_>>()
            });
            match answers.await {
                Ok(answers) => {
                    confirm_marks(locks, &sent);
                    answers
                        .into_iter()
                        .enumerate()
                        .for_each(|(index, released)| answer(index, released));
                }
                Err(error) => (0..locks.len()).for_each(|index| answer(index, Err(error.clone()))),
            }
        })
    }
}

/// Tries once to acquire a lock for a waiter. If the lock is busy, the waiter keeps its place in
/// the queue for a while.
pub(super) fn look(store: &MemoryStore, lock: Lock<'_>) -> Acquired {
    let refusal = Mutex::new(None);
    let report = |report: WaitEvent<'_>| {
        if let WaitEvent::Refused(refused) = report {
            *refusal.lock().unwrap() = Some(refused.clone());
        }
    };
    let mut waiting = store.wait(lock, &report).unwrap();
    let mut context = std::task::Context::from_waker(std::task::Waker::noop());
    match waiting.as_mut().poll(&mut context) {
        Poll::Ready(acquired) => acquired.unwrap(),
        Poll::Pending => {
            drop(waiting);
            Acquired::Refused(refusal.into_inner().unwrap().unwrap())
        }
    }
}
