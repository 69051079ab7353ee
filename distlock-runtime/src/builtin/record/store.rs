//! Implements [`Store`] for any [`Backend`].
//!
//! Each request is spawned as a task on one of the store's threads, where it runs one step (see
//! `step`). The task has its own timeout, and usually keeps running if its caller is cancelled (see
//! `order`).
//!
//! In the background, the store deletes expired records, sends heartbeats to keep waiters in their
//! queues, and pings the backend to keep a connection open for renewals.

use std::fmt;
use std::hash::{DefaultHasher, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::join3;
use futures_util::{FutureExt, TryFutureExt};
use tokio::time::{Instant, sleep, timeout};
use tracing::{debug, warn};

use super::backend::{Backend, Page, Search};
use super::order::{CallerGuard, StepKind, StepRequest};
use super::rules::{self, Now, Record};
use super::step::{Output, REVOKER, Rule, SWEEPER, Steps};
use crate::base::erased::{boxed, join_all};
use crate::base::task::{IoThread, spawn_with_output};
use crate::builtin::Result;
use crate::builtin::hazard::{check_not_bypassed, write_unless_refused};
use crate::builtin::sweeping::WRITES_PER_PAGE;
use crate::builtin::wait::heartbeats::{Refusals, SendHeartbeats};
use crate::builtin::wait::pace::waiter_timeout;
use crate::builtin::wait::waiters;
use crate::store::{
    Acquired, Answer, Boxed, Capabilities, Finding, Holder, Lock, LockStatus, Lost, MarkChange,
    OnWaitEvent, Pages, Released, Renewed, Replacement, Reply, Shard, Store, StoreError,
    Unsupported, WILL_QUEUE, concurrently, is_listed, paged, pages,
};
use crate::{FencingToken, LockError};

/// The maximum number of concurrent steps. The limit applies to acquisitions, and separately to
/// each batch of renewals, releases or heartbeats.
const MAX_IN_FLIGHT: usize = 64;

/// The limit on concurrent steps of a sweep or a listing.
const MAX_BACKGROUND: usize = MAX_IN_FLIGHT / 4;

/// The number of threads for a backend that may block. A single thread would be a bottleneck.
const BLOCKING_THREADS: usize = 2;

/// The minimum pause between the pages of a sweep. The pause is skipped after a page with many
/// expired records.
const SWEEP_PAUSE: Duration = Duration::from_secs(2);

/// The interval between two pings while a lock is held.
const PING_PERIOD: Duration = Duration::from_secs(2);

/// About how many round trips a request takes if it has to log in first.
const LOGIN_ROUND_TRIPS: u32 = 10;

/// The timeout for sweeps and migrations. It also limits how long a step keeps retrying after
/// conflicts.
const LONG_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a shutdown waits for requests in flight, so that it can close their connections.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// A [`Store`] built on top of a [`Backend`].
///
/// The store runs the backend on a dedicated thread, and deletes expired records in the background.
pub struct RecordStore<B> {
    steps: Arc<Steps<B>>,
    connect_timeout: Duration,
    /// The threads that run the backend's methods. There is only one thread, unless the backend may
    /// block.
    threads: Vec<IoThread>,
    /// An extra thread that enforces timeouts, used if the backend may block `threads`.
    timers: Option<IoThread>,
    /// Set by a shutdown, and cleared by the next acquisition. Sweeping pauses while this is set,
    /// because a sweep would reopen a connection.
    is_disconnected: AtomicBool,
}

impl<B: Backend> RecordStore<B> {
    /// Creates a store that uses `backend`, without sending any requests.
    ///
    /// `connect_timeout` is the time limit for [`Backend::connect`].
    ///
    /// # Errors
    ///
    /// Returns an error if the store's thread can't be started.
    pub fn new(backend: B, connect_timeout: Duration) -> Result<RecordStore<B>, LockError> {
        let start =
            |name| IoThread::start(name).map_err(|error| LockError::no_thread("the store", &error));
        let threads = (0..if B::MAY_BLOCK { BLOCKING_THREADS } else { 1 })
            .map(|_| start("distlock-records"))
            .collect::<Result<_, LockError>>()?;

        Ok(RecordStore {
            steps: Arc::new(Steps::new(backend)),
            connect_timeout,
            threads,
            timers: B::MAY_BLOCK.then(|| start("distlock-timers")).transpose()?,
            is_disconnected: AtomicBool::new(false),
        })
    }

    /// Like [`on_thread_of`](Self::on_thread_of), for `work` that doesn't involve a key.
    async fn on_thread<T: Send + 'static, F: Future<Output = Result<T>> + Send + 'static>(
        &self,
        time: Duration,
        work: impl FnOnce(Arc<Steps<B>>) -> F,
    ) -> Result<T> {
        self.on_thread_of("", time, boxed(work(self.steps.clone())))
            .await
    }

    /// Spawns `work` on the thread assigned to `key`, and waits up to `time` for its result.
    ///
    /// Dropping the returned future doesn't cancel the work. A key is always assigned to the same
    /// thread, so its steps start in order.
    async fn on_thread_of<T: Send + 'static>(
        &self,
        key: &str,
        time: Duration,
        work: Reply<'static, T>,
    ) -> Result<T> {
        let mut hasher = DefaultHasher::new();
        hasher.write(key.as_bytes());
        let [hash, ..] = hasher.finish().to_le_bytes();
        let thread = self
            .threads
            .get(usize::from(hash) % self.threads.len())
            .ok_or_else(|| {
                StoreError::permanent("the store has no background thread to run the request")
            })?;

        let task = spawn_with_output(&thread.runtime, async move { timeout(time, work).await });
        let answer = match &self.timers {
            Some(timers) => timers.timeout(time, task).await.ok(),
            None => Some(task.await),
        };

        match answer {
            Some(Ok(Ok(answer))) => answer,
            Some(Err(_)) => Err(StoreError::unanswered(
                "the store's background thread has stopped",
            )),
            _ => Err(StoreError::unanswered(format!(
                "{self:?} did not answer within {time:?}"
            ))),
        }
    }

    /// Applies `rule` to the records of `locks`. The first lock determines the timeout and the
    /// thread.
    async fn step<T: Send + 'static>(
        &self,
        kind: StepKind,
        locks: &[Lock<'_>],
        rule: impl Fn(&mut [Record], &[Lock<'_>], Now) -> T + Send + Sync + 'static,
    ) -> Result<T> {
        let rule: Box<Rule> =
            Box::new(move |records, locks, now| Box::new(rule(records, locks, now)));
        match boxed(self.erased_step(kind, locks, rule)).await?.downcast() {
            Ok(output) => Ok(*output),
            Err(_) => Err(StoreError::permanent(
                "internal error: a store operation returned a value of an unexpected type",
            )),
        }
    }

    async fn erased_step(
        &self,
        kind: StepKind,
        locks: &[Lock<'_>],
        rule: Box<Rule>,
    ) -> Result<Output> {
        let (key, time) = locks
            .first()
            .map_or(("", LONG_TIMEOUT), |lock| (lock.key, self.timeout_of(lock)));

        // Cancelling a step only helps when a connection stops responding, and a local backend has
        // no connections. It wouldn't help with a slow disk, so use `Other` to turn cancellation
        // off.
        let kind = if B::MAY_BLOCK { StepKind::Other } else { kind };
        let request = StepRequest::new(locks, kind, time);
        let _caller = CallerGuard(request.clone());

        let steps = self.steps.clone();
        let step = async move {
            let deadline = Instant::now() + time.min(LONG_TIMEOUT);
            steps.run(&request, deadline, &*rule).await
        };
        let output = self.on_thread_of(key, time, boxed(step)).await;
        self.steps.record_use();
        output
    }

    /// Returns the timeout for a step. If the store has been idle, the timeout includes time to
    /// reconnect. A caller that will wait for the lock gets no extra time, because it can keep
    /// connecting while it waits.
    fn timeout_of(&self, lock: &Lock<'_>) -> Duration {
        if B::MAY_BLOCK || lock.next_try == WILL_QUEUE || !self.steps.is_idle() {
            return lock.timeout;
        }

        let with_login = lock.timeout.saturating_mul(LOGIN_ROUND_TRIPS);
        with_login.min(self.connect_timeout).max(lock.timeout)
    }

    /// Like [`step_one_for`](Self::step_one_for), for a step of the kind `Other`.
    async fn step_one<T: Send + 'static>(
        &self,
        lock: Lock<'_>,
        rule: impl Fn(&mut Record, &Lock<'_>, Now) -> T + Send + Sync + 'static,
    ) -> Result<T> {
        self.step_one_for(StepKind::Other, lock, rule).await
    }

    /// Like [`step`](Self::step), for one lock.
    async fn step_one_for<T: Send + 'static>(
        &self,
        kind: StepKind,
        lock: Lock<'_>,
        rule: impl Fn(&mut Record, &Lock<'_>, Now) -> T + Send + Sync + 'static,
    ) -> Result<T> {
        let first = move |records: &mut [Record], locks: &[Lock<'_>], now| {
            Some(rule(records.first_mut()?, locks.first()?, now))
        };
        self.step(kind, &[lock], first).await?.ok_or_else(|| {
            StoreError::permanent(
                "internal error: a store operation did not receive the key's record",
            )
        })
    }

    /// Deletes a call's mark after its result is saved. If the deletion fails, `mark.confirm()`
    /// isn't called, so distlock retries the deletion.
    async fn delete_mark(&self, mark: &MarkChange, timeout: Duration) {
        let lock = Lock {
            timeout,
            ..Lock::new(&mark.key, "", Duration::ZERO)
        };
        let old = Some(mark.text.as_str());
        let found = self.replace_result(lock, old, "", Duration::ZERO).await;
        if found.is_ok_and(|found| found.as_deref() == old) {
            mark.confirm();
        }
    }

    /// Fails if the backend provably forgets the mark that `lock` is about to write.
    async fn check_durability(&self, lock: Lock<'_>) -> Result<()> {
        if self.steps.backend.is_known_durable() {
            return Ok(());
        }

        let time = self.timeout_of(&lock);
        let check =
            |steps: Arc<Steps<B>>| async move { steps.backend.check_durability(time).await };
        let checked = self.on_thread(time, check).await;
        checked.map_err(StoreError::nothing_done)
    }

    async fn keys(
        &self,
        search: Search,
        from: Option<B::Cursor>,
        time: Duration,
    ) -> Result<Page<B::Cursor>> {
        self.on_thread(time, |steps| async move {
            steps.backend.keys(search, from).await
        })
        .await
    }

    /// Pings the backend whenever a lock is held. Otherwise, the connections could close between
    /// renewals, and a server at its connection limit wouldn't let the store reconnect. Never
    /// returns.
    async fn stay_connected(&self) {
        loop {
            sleep(PING_PERIOD).await;

            let holds_locks = self.steps.leases.any();
            if holds_locks && !self.is_disconnected.load(Ordering::Relaxed) {
                let lock = Lock {
                    timeout: LONG_TIMEOUT,
                    ..Lock::new("", "", Duration::ZERO)
                };
                // Ignore errors, because the renewals will report an outage.
                let _ = self.ping(lock).await;
            }
        }
    }

    /// Deletes expired records page by page for as long as it finds any, and then pauses until
    /// there have been enough new writes. Never returns.
    async fn keep_sweeping(&self) {
        let sweeping = &self.steps.sweeping;
        let mut from = None;
        loop {
            while self.is_disconnected.load(Ordering::Relaxed) {
                sleep(SWEEP_PAUSE).await;
            }

            let swept = sweeping.run(boxed(self.sweep(from.take()))).await;
            let deleted;
            (deleted, from) = swept.unwrap_or_else(|error| {
                debug!(target: "distlock", %error, "failed to search for expired records");
                (0, None)
            });

            if deleted < MAX_BACKGROUND {
                sleep(SWEEP_PAUSE).await;
            }
            if deleted == 0 {
                sweeping.earned(WRITES_PER_PAGE).await;
            }
        }
    }

    /// Deletes one page of expired records. Returns how many were deleted, and the cursor for the
    /// next page.
    async fn sweep(&self, from: Option<B::Cursor>) -> Result<(usize, Option<B::Cursor>)> {
        let (keys, next) = self.keys(Search::Expired, from, LONG_TIMEOUT).await?;

        let mut deleted = 0;
        for keys in keys.chunks(MAX_BACKGROUND) {
            // The rule is empty, because the `SWEEPER` token is what makes the step delete an
            // expired record. The step rereads the record first, so it won't delete a record that
            // another process has used since the search.
            let delete = |key| self.step_one(Lock::new(key, SWEEPER, Duration::ZERO), |_, _, _| ());
            for outcome in join_all(keys.iter().map(|key| delete(key))).await {
                match outcome {
                    Ok(()) => deleted += 1,
                    Err(error) => {
                        debug!(target: "distlock", %error, "failed to delete an expired record");
                    }
                }
            }
        }

        Ok((deleted, next))
    }
}

impl<B: Backend> fmt::Debug for RecordStore<B> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.steps.backend.fmt(f)
    }
}

impl<B: Backend> Store for RecordStore<B> {
    fn check(&self, lock: &Lock<'_>) -> Result<(), Unsupported> {
        check_not_bypassed(lock)
    }

    fn connect(&self) -> Reply<'_, ()> {
        boxed(self.on_thread(self.connect_timeout, |steps| async move {
            let connected = steps.backend.connect().await;
            steps.record_use();
            connected
        }))
    }

    fn disconnect(&self) -> Boxed<'_, ()> {
        self.is_disconnected.store(true, Ordering::Relaxed);
        boxed(async {
            self.steps.sweeping.wait().await;
            let close =
                |steps: Arc<Steps<B>>| async move { steps.backend.disconnect().map(Ok).await };
            // Shutdown continues after the timeout, even if some connections are still open.
            let _ = self.on_thread(CLOSE_TIMEOUT, close).await;
        })
    }

    fn migrate(&self) -> Reply<'_, ()> {
        boxed(self.on_thread(LONG_TIMEOUT, |steps| async move {
            steps.backend.migrate().await
        }))
    }

    fn capabilities(&self, _: &str) -> Capabilities<'_> {
        let shard = Shard {
            has_polling_standbys: true,
            ..Shard::new(0, MAX_IN_FLIGHT)
        };

        Capabilities {
            shard: Some(shard),
            carries_marks: B::DELETES_MARKS,
            ..Capabilities::standalone(self)
        }
    }

    fn ping<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, ()> {
        boxed(self.on_thread(self.timeout_of(&lock), |steps| async move {
            steps.backend.ping().await
        }))
    }

    fn acquire<'a>(&'a self, locks: &'a [Lock<'a>]) -> Reply<'a, Acquired> {
        self.is_disconnected.store(false, Ordering::Relaxed);

        let step = self.step(StepKind::Other, locks, |records, locks, now| {
            let answer = rules::acquire(records, locks, now);
            if locks.len() > 1 && !matches!(answer, Acquired::Granted(_)) {
                // Records are written one by one, so an earlier attempt at this step may have
                // acquired some of the locks. Release those locks.
                for (record, lock) in records.iter_mut().zip(locks) {
                    record.holders.retain(|holder| holder.token != lock.token);
                }
            }
            answer
        });

        boxed(step.map(|mut answer| {
            if let Ok(Acquired::Refused(refusal)) = &mut answer {
                refusal.unsettled = locks
                    .iter()
                    .any(|lock| self.steps.has_unanswered(lock.token));
            }
            answer
        }))
    }

    fn wait<'a>(&'a self, lock: Lock<'a>, report: OnWaitEvent<'a>) -> Option<Reply<'a, Acquired>> {
        if lock.is_standby {
            return None;
        }

        let ask = move || {
            self.step_one(lock, |record, lock, now| {
                match record.wait(lock, waiter_timeout(lock) / 4, now) {
                    Acquired::Granted(grant) => waiters::AcquireReply::Granted(grant),
                    Acquired::Done(result) => waiters::AcquireReply::Done(result),
                    Acquired::Refused(refusal) => {
                        let ahead = record
                            .waiters()
                            .position(|waiter| waiter.token == lock.token)
                            .and_then(|ahead| ahead.try_into().ok());
                        waiters::AcquireReply::Refused { refusal, ahead }
                    }
                }
            })
        };
        Some(boxed(async move {
            self.steps
                .waiters
                .ask_until_granted(&lock, &|| boxed(ask()), report)
                .await
        }))
    }

    fn renew<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Renewed>) -> Boxed<'a, ()> {
        concurrently(MAX_IN_FLIGHT, locks, answer, move |&lock| async move {
            let kind = match lock.save {
                Some(_) => StepKind::Finish,
                None => StepKind::Renewal,
            };
            self.step_one_for(kind, lock, Record::renew).await?
        })
    }

    fn release<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Released>) -> Boxed<'a, ()> {
        concurrently(MAX_IN_FLIGHT, locks, answer, move |&lock| async move {
            let held = self
                .step_one_for(StepKind::Finish, lock, Record::release)
                .await?;

            // A lock carries a mark only if the backend sets `DELETES_MARKS`. Deleting the mark as
            // part of the release means that it is gone even if the process exits right after the
            // call.
            if let Some(mark) = lock.mark
                && held
                && lock.save.is_some()
            {
                self.delete_mark(mark, lock.timeout).await;
            }

            Ok(Released {
                held,
                settled: !self.steps.has_unanswered(lock.token),
            })
        })
    }

    fn fencing_token<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, Option<FencingToken>> {
        boxed(self.step_one(lock, Record::fencing_token))
    }

    fn transfer<'a>(&'a self, from: &'a str, lock: Lock<'a>) -> Reply<'a, bool> {
        self.is_disconnected.store(false, Ordering::Relaxed);

        let token = from.to_owned();
        let step = self.step_one(lock, move |record, lock, now| {
            record.transfer(&token, lock, now)
        });
        let old = Lock {
            token: from,
            ..lock
        };
        boxed(step.inspect_ok(move |_| self.steps.leases.remove(&[old])))
    }

    fn result<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, Option<String>> {
        boxed(self.step_one_for(StepKind::Read, lock, |record, _, _| record.result()))
    }

    fn forget<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, bool> {
        boxed(self.step_one(lock, |record, lock, _| record.forget(lock)))
    }

    fn replace_result<'a>(
        &'a self,
        lock: Lock<'a>,
        old: Option<&'a str>,
        new: &'a str,
        keep: Duration,
    ) -> Reply<'a, Option<String>> {
        let old = old.map(str::to_owned);
        let new = new.to_owned();
        let step = self.step_one(lock, move |record, _, now| {
            let replacement = Replacement {
                old: old.as_deref(),
                new: &new,
                keep,
            };
            record.replace_result(replacement, now)
        });
        let check = move || boxed(self.check_durability(lock));
        write_unless_refused(&lock, check, boxed(async { step.await? }))
    }

    fn status<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, LockStatus> {
        boxed(
            self.step_one_for(StepKind::Read, lock, |record, lock, now| {
                record.status(lock.key, now)
            }),
        )
    }

    fn list<'a>(&'a self, prefix: &'a str, timeout: Duration) -> Pages<'a> {
        paged(None, move |from| async move {
            let (mut keys, next) = self.keys(Search::Held, from, timeout).await?;
            keys.retain(|key| key.starts_with(prefix) && !is_listed(key));

            let mut page = Vec::new();
            for keys in keys.chunks(MAX_BACKGROUND) {
                let status = |key| {
                    self.status(Lock {
                        timeout,
                        ..Lock::new(key, "", Duration::ZERO)
                    })
                };
                for status in join_all(keys.iter().map(|key| status(key))).await {
                    match status {
                        Ok(status) if status.is_held() => page.push(status),
                        Ok(_) => {}
                        Err(error) if error.is_transient() => return Err(error),
                        Err(error) => {
                            warn!(
                                target: "distlock", %error,
                                "failed to read a lock, so it is missing from the list"
                            );
                        }
                    }
                }
            }

            Ok((page, next.map(Some)))
        })
    }

    fn list_results<'a>(
        &'a self,
        prefix: &'a str,
        suffix: &'a str,
        timeout: Duration,
    ) -> Pages<'a, String> {
        pages(None, move |from| async move {
            let (mut keys, next) = self.keys(Search::Held, from, timeout).await?;
            keys.retain(|key| key.starts_with(prefix) && key.ends_with(suffix));
            Ok((keys, next.map(Some)))
        })
    }

    fn revoke_token<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, Vec<Holder>> {
        let token = lock.token.to_owned();

        // If the clock has been set back, a step corrects the times in the record. The `REVOKER`
        // token makes it do so even for a record written by an older version of distlock.
        let lock = Lock {
            token: REVOKER,
            ..lock
        };
        boxed(self.step_one(lock, move |record, _, now| record.revoke(&token, now)))
    }

    fn diagnose(&self, timeout: Duration) -> Boxed<'_, Vec<Finding>> {
        let findings = self.on_thread(timeout, |steps| async move {
            Ok(steps.backend.diagnose().await)
        });
        boxed(boxed(findings).unwrap_or_else(|error| Finding::of_connection(&error)))
    }

    fn run_in_background(&self, _: Lost) -> Boxed<'_, ()> {
        boxed(
            join3(
                boxed(self.keep_sweeping()),
                boxed(self.stay_connected()),
                boxed(self.steps.waiters.send_heartbeats(self)),
            )
            .map(drop),
        )
    }
}

impl<B: Backend> SendHeartbeats for RecordStore<B> {
    async fn send(&self, locks: &[Lock<'_>], extra: Duration) -> Result<Refusals> {
        let mut refusals = Vec::new();
        for locks in locks.chunks(MAX_IN_FLIGHT) {
            let mut steps = Vec::new();
            for lock in locks {
                let time = waiter_timeout(lock);
                // Use a short timeout, so that one stuck key can't delay the other waiters'
                // heartbeats until they lose their places in the queue.
                let lock = Lock {
                    timeout: time / 4,
                    ..*lock
                };
                steps.push(self.step_one(lock, move |record, lock, now| {
                    record.heartbeat(lock, time + extra, time / 4, now)
                }));
            }

            // An error becomes `None`, which makes that waiter send its own poll.
            refusals.extend(
                join_all(steps)
                    .await
                    .into_iter()
                    .map(Result::unwrap_or_default),
            );
        }

        Ok(refusals)
    }
}
