//! An adapter that wraps a [`Backend`] in a [`Store`], so that a lock manager can use it.

use std::collections::HashMap;
use std::fmt;
use std::slice::from_ref;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::sync::broadcast::{Receiver, Sender};
use tokio::time::{sleep, timeout};
use tracing::debug;

use super::attempts::{Attempts, InFlight};
use super::backend::{self, AcquiredAll, Backend, Entry, Fencing, Listener, Turn, WeakLost, split};
use crate::FencingToken;
use crate::base::erased::{boxed, join_all};
use crate::base::task;
use crate::builtin::wait::ask_until_granted;
use crate::store::{
    Acquired, Answer, Boxed, Grant, Lock, LockMode, Lost, OnWaitEvent, Refusal, Released, Renewed,
    Reply, Store, StoreError, Unsupported,
};

/// The interval at which a waiter polls, to keep its place in the queue.
const HEARTBEAT: Duration = Duration::from_millis(300);

/// The minimum pause between a waiter's polls. It applies when the holder's lease is about to
/// expire.
const MIN_PAUSE: Duration = Duration::from_millis(50);

/// The margin added to `Entry::returning`, which tells a backend how soon a rejected caller will
/// retry. A backend reserves a shared lock for exactly that long, so without a margin, a late retry
/// would miss its reservation.
const RETRY_MARGIN: Duration = Duration::from_millis(250);

/// Adapts a [`Backend`] to the [`Store`] trait.
pub(super) struct BackendStore {
    backend: Box<dyn Backend>,
    /// Whether `check` accepts locks that need a fencing token.
    pub(super) fences: bool,
    attempts: Attempts,
    /// The highest fencing token that this process may have used. New tokens must be above it.
    highest_token: AtomicU64,
    /// The name of this lock manager in queues.
    waiter: String,
    /// Notified when a caller starts waiting. The first notification starts the subscription to the
    /// backend's handovers.
    subscribe: Notify,
    /// Sending a token wakes the waiter with that token. Sending `None` wakes all waiters.
    wakeups: Sender<Option<String>>,
    lost: OnceLock<WeakLost>,
}

impl Store for BackendStore {
    fn check(&self, lock: &Lock<'_>) -> Result<(), Unsupported> {
        let (option, reason) = match (lock.mode, self.backend.only_exclusive()) {
            _ if lock.idempotent => (
                "idempotent",
                "a `Backend` can't save results; implement `Store` instead",
            ),
            _ if lock.fenced && !self.fences => (
                "fencing_token",
                "this backend doesn't support fencing tokens",
            ),
            (LockMode::Read, Some(reason)) => ("mode", reason),
            (LockMode::Permits(_), Some(reason)) => ("permits", reason),
            _ => return Ok(()),
        };
        Err(Unsupported {
            option,
            reason: reason.to_owned(),
        })
    }

    fn connect(&self) -> Reply<'_, ()> {
        self.backend.prepare()
    }

    fn may_overtake(&self) -> bool {
        true
    }

    fn acquire<'a>(&'a self, locks: &'a [Lock<'a>]) -> Reply<'a, Acquired> {
        boxed(async move {
            match self.ask(locks, false).await {
                // This backend doesn't allow a retry with the same `Entry::value`. Flag the error
                // as `unsettled`, so that the lock manager releases the locks and continues with a
                // new token.
                Err(error) if error.is_transient() && !self.reuses_values(locks) => {
                    Err(error.into_unsettled())
                }
                // The connection was closed, so retry once. If the retry is refused, mark the
                // refusal as unsettled, because the first request could still arrive and set the
                // lock.
                Err(error) if error.is_interrupted() => {
                    match self
                        .ask(locks, false)
                        .await
                        .map_err(StoreError::after_unanswered)?
                    {
                        Acquired::Refused(refusal) => Ok(Acquired::Refused(Refusal {
                            unsettled: true,
                            ..refusal
                        })),
                        acquired => Ok(acquired),
                    }
                }
                answer => answer,
            }
        })
    }

    fn wait<'a>(&'a self, lock: Lock<'a>, report: OnWaitEvent<'a>) -> Option<Reply<'a, Acquired>> {
        self.backend
            .reuses_values()
            .then(|| boxed(self.queue(lock, report)) as _)
    }

    fn renew<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Renewed>) -> Boxed<'a, ()> {
        boxed(self.by_server(locks, move |indices, locks| async move {
            let values = self.values(&locks);
            let answers = self.backend.renew(&self.entries(&locks, &values)).await;
            for (index, renewed) in indices.into_iter().zip(answers) {
                let renewed = renewed.map(|renewed| match renewed {
                    backend::Renewed::Extended => Renewed::Extended,
                    backend::Renewed::NotHeld => Renewed::Lost,
                });
                answer(index, renewed);
            }
        }))
    }

    fn release<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Released>) -> Boxed<'a, ()> {
        boxed(self.by_server(locks, move |indices, locks| async move {
            let values = self.values(&locks);
            let answers = match self.entries(&locks, &values).as_slice() {
                [entry] => vec![self.backend.release(*entry).await],
                entries => self.backend.release_all(entries).await,
            };
            let answers = indices.into_iter().zip(&locks).zip(answers);
            join_all(answers.map(|((index, lock), released)| async move {
                answer(index, self.settle(lock, released).await);
            }))
            .await;
        }))
    }

    fn fencing_token<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, Option<FencingToken>> {
        boxed(async move {
            let value = self.attempts.get(&lock).value;
            let entry = self.entry(
                &Lock {
                    fenced: true,
                    ..lock
                },
                &value,
            );
            Ok(self.remember(self.backend.mint(&[entry]).await?))
        })
    }

    fn run_in_background(&self, lost: Lost) -> Boxed<'_, ()> {
        boxed(async move {
            self.lost.get_or_init(|| Arc::downgrade(&lost));
            self.subscribe.notified().await;
            loop {
                let error = self.backend.listen(&self.waiter, self).await;
                debug!(
                    target: "distlock",
                    %error,
                    "failed to subscribe to notifications; waiting callers will poll instead"
                );
                sleep(Duration::from_millis(if error.is_transient() {
                    500
                } else {
                    10_000
                }))
                .await;
            }
        })
    }
}

impl BackendStore {
    pub(super) fn new(backend: impl Backend) -> BackendStore {
        BackendStore {
            backend: Box::new(backend),
            fences: true,
            attempts: Attempts::default(),
            highest_token: AtomicU64::new(0),
            waiter: task::uuid().simple().to_string(),
            subscribe: Notify::new(),
            wakeups: Sender::new(256),
            lost: OnceLock::new(),
        }
    }

    /// Polls the backend's queue until the lock is granted. A handover triggers the next poll
    /// immediately.
    async fn queue(&self, lock: Lock<'_>, report: OnWaitEvent<'_>) -> Result<Acquired, StoreError> {
        self.subscribe.notify_one();
        let ask = || async {
            // Subscribe before sending the request. Otherwise, we could miss a handover that
            // happens just after the request is refused.
            let wakeups = self.wakeups.subscribe();
            Ok((self.ask(from_ref(&lock), true).await?, wakeups))
        };
        let pause = |refusal: Refusal, mut wakeups: Receiver<Option<String>>| async move {
            let woken = async {
                while matches!(wakeups.recv().await, Ok(Some(token)) if token != lock.token) {}
            };
            let _ = timeout(refusal.remaining.clamp(MIN_PAUSE, HEARTBEAT), woken).await;
        };
        ask_until_granted(report, ask, pause, std::future::pending).await
    }

    /// Sends one request for `locks`, and tracks it in `attempts`.
    async fn ask(&self, locks: &[Lock<'_>], in_queue: bool) -> Result<Acquired, StoreError> {
        let mut request = self.attempts.begin(locks, self.reuses_values(locks));
        let answer = self.send(locks, in_queue, &mut request).await;
        if !answer.as_ref().is_err_and(StoreError::is_unanswered) {
            request.granted = Some(matches!(answer, Ok(Acquired::Granted(_))));
        }
        answer
    }

    /// Calls the backend's method for this kind of request, and converts the reply.
    async fn send(
        &self,
        locks: &[Lock<'_>],
        in_queue: bool,
        request: &mut InFlight<'_>,
    ) -> Result<Acquired, StoreError> {
        let granted = |token, contended| {
            Acquired::Granted(Grant {
                fencing_token: self.remember(token),
                contended,
            })
        };
        let refused = |index, value: &str, remaining| {
            Acquired::Refused(Refusal {
                index,
                ..Refusal::by(split(value).1, remaining)
            })
        };
        Ok(match self.entries(locks, &request.values).as_slice() {
            [entry] if in_queue => match self.backend.wait(*entry, &mut request.route).await? {
                Turn::Come {
                    fencing_token,
                    others,
                } => granted(fencing_token, others),
                Turn::Waits {
                    value, remaining, ..
                } => refused(0, &value, remaining),
            },
            [entry] => match self
                .backend
                .acquire(*entry, request.attempt, &mut request.route)
                .await?
            {
                backend::Acquired::Granted(token) => granted(token, false),
                backend::Acquired::Held { value, remaining } => refused(0, &value, remaining),
            },
            entries => match self
                .backend
                .acquire_all(entries, &mut request.route)
                .await?
            {
                AcquiredAll::Granted(token) => granted(token, false),
                AcquiredAll::Held {
                    index,
                    value,
                    remaining,
                } => refused(index, &value, remaining),
                AcquiredAll::Foreign { index, found } => {
                    return Err(StoreError::foreign(found).at(index));
                }
            },
        })
    }

    /// Converts the backend's release reply into a `Released`. The `settled` field is true if no
    /// unanswered request can still acquire the lock.
    async fn settle(
        &self,
        lock: &Lock<'_>,
        released: Result<backend::Released, StoreError>,
    ) -> Result<Released, StoreError> {
        let mut held = released? == backend::Released::Freed;
        let record = self.attempts.get(lock);
        // If we held the lock without ever receiving a successful reply, one of the unanswered
        // requests must have reached the server.
        let mut one_arrived = held && !record.granted;
        // Repeat the release on the connection that carried the last unanswered request, so that
        // the release is sure to arrive after that request.
        if !held
            && let Some(route) = &record.route
            && let Ok(released) = route.release(self.entry(lock, &record.value)).await
        {
            held = released == backend::Released::Freed;
            one_arrived = true;
        }
        let settled = record.unanswered <= u32::from(one_arrived);
        if settled {
            self.attempts.remove(lock);
        }
        Ok(Released { held, settled })
    }

    /// Sends one batch to each server, concurrently. `send` receives the indices and the locks of
    /// one batch.
    async fn by_server<'a, F: Future<Output = ()> + Send>(
        &self,
        locks: &[Lock<'a>],
        send: impl Fn(Vec<usize>, Vec<Lock<'a>>) -> F,
    ) {
        let mut batches = HashMap::<usize, (Vec<_>, Vec<_>)>::new();
        for (index, lock) in locks.iter().enumerate() {
            batches
                .entry(self.backend.place(lock.key))
                .or_default()
                .extend([(index, *lock)]);
        }
        join_all(
            batches
                .into_values()
                .map(|(indices, locks)| send(indices, locks)),
        )
        .await;
    }

    /// Returns whether a retry is allowed to use the same `Entry::value` for each of `locks`.
    fn reuses_values(&self, locks: &[Lock<'_>]) -> bool {
        self.backend.reuses_values() && (locks.len() == 1 || self.backend.acquires_all_at_once())
    }

    /// Raises `highest_token` to cover the `FencingToken::STEP` fencing tokens that start at
    /// `token`, all of which are reserved for this process. Returns `token`.
    fn remember(&self, token: Option<FencingToken>) -> Option<FencingToken> {
        self.highest_token
            .fetch_max(token?.get() + FencingToken::STEP - 1, Ordering::Relaxed);
        token
    }

    fn values(&self, locks: &[Lock<'_>]) -> Vec<String> {
        locks
            .iter()
            .map(|lock| self.attempts.get(lock).value)
            .collect()
    }

    fn entries<'a>(&'a self, locks: &[Lock<'a>], values: &'a [String]) -> Vec<Entry<'a>> {
        locks
            .iter()
            .zip(values)
            .map(|(lock, value)| self.entry(lock, value))
            .collect()
    }

    fn entry<'a>(&'a self, lock: &Lock<'a>, value: &'a str) -> Entry<'a> {
        // Reserve a range of fencing tokens. When the lock manager hands a lock to another caller
        // in this process, it increments the token without contacting the backend.
        let count = u32::try_from(FencingToken::STEP).unwrap_or(u32::MAX);
        Entry {
            kind: lock.mode,
            returning: lock
                .next_try
                .filter(|pause| !pause.is_zero())
                .map(|pause| pause.saturating_add(RETRY_MARGIN)),
            fencing: lock.fenced.then(|| Fencing {
                count,
                above: self.highest_token.load(Ordering::Relaxed),
            }),
            waiter: lock.waits.then_some(&self.waiter),
            lost: self.lost.get(),
            ..Entry::new(lock.key, value, lock.ttl, lock.timeout)
        }
    }
}

impl Listener for BackendStore {
    fn connected(&self) {
        let _ = self.wakeups.send(None);
    }

    fn handed_over(&self, token: &str) {
        let _ = self.wakeups.send(Some(token.to_owned()));
    }
}

impl fmt::Debug for BackendStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.backend.fmt(f)
    }
}
