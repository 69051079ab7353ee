//! Implements `Store` for any [`Service`].
//!
//! This module also runs the background task that reports lost locks and removes expired nodes.

use std::fmt;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{join3, try_join_all};
use tokio::time::sleep;

use super::Service;
use super::expiry::Observations;
use super::registry::{CallerState, Registry};
use super::service::Replaced;
use crate::FencingToken;
use crate::base::clock::Time;
use crate::base::erased::{boxed, join_all};
use crate::base::gauge::Gauge;
use crate::base::turns::Turns;

use crate::builtin::Result;
use crate::store::{
    Acquired, Answer, Boxed, Capabilities, Finding, Holder, Lock, LockStatus, Lost, OnWaitEvent,
    OwnedLock, Pages, Released, Renewed, Replacement, Reply, Shard, Store, StoreError, Unsupported,
    concurrently, pages, replace_under_lock,
};

/// The interval at which the background task looks for lost and expired nodes of this store.
const TICK: Duration = Duration::from_millis(250);

/// The interval at which a store with waiters checks its connection. Also the backoff after a
/// failed cleanup.
const PROBE: Duration = Duration::from_secs(1);

/// A store on a coordination service. The parent module describes its algorithm.
pub(crate) struct CoordinatedStore<S> {
    /// The names of the service and its servers, as shown to users.
    name: String,
    pub(super) service: S,
    /// The lock manager's command timeout, for the requests of the background task.
    timeout: Duration,
    /// The nodes of this store's callers.
    pub(super) registry: Registry,
    /// Tracks the expiry of the nodes that are queued ahead of this store's callers.
    pub(super) observations: Observations,
    /// Counts the callers that wait.
    pub(super) waiters: Gauge,
    /// Makes local callers take turns at the fencing token counter. Otherwise, they would make each
    /// other's compare-and-swap fail.
    pub(super) counter: Turns,
}

impl<S: Service> CoordinatedStore<S> {
    pub(crate) fn new(name: String, service: S, timeout: Duration) -> CoordinatedStore<S> {
        CoordinatedStore {
            name,
            service,
            timeout,
            registry: Registry::default(),
            observations: Observations::default(),
            waiters: Gauge::default(),
            counter: Turns::default(),
        }
    }

    /// Reports the locks whose session has ended, and removes this store's expired nodes. Never
    /// returns.
    async fn report_lost_and_clean(&self, lost: Lost) {
        loop {
            sleep(TICK).await;

            let is_lost = |caller: &CallerState| {
                caller
                    .granted()
                    .is_some_and(|node| self.service.is_orphaned(node))
            };
            for lock in self.registry.select(self.timeout, is_lost) {
                // Check `is_lost` again, because the caller may have reacquired the lock with a new
                // node since `select` returned.
                self.registry
                    .change(&lock.get(), |caller| caller.is_granted &= !is_lost(caller));
                lost(lock.get().token);
            }

            let now = Time::now();
            self.observations.forget_old(now);
            if !self.clean(now).await {
                sleep(PROBE).await;
            }
        }
    }

    /// Removes the nodes of all expired callers. Returns `false` after an error.
    async fn clean(&self, now: Time) -> bool {
        let mut expired = self
            .registry
            .select(self.timeout, |caller| caller.is_expired(now));
        // Shuffle the callers, so that one whose cleanup always fails can't starve the rest.
        fastrand::shuffle(&mut expired);

        let mut is_clean = true;
        // Start with a single caller, so that during an outage we stop after one failed request
        // instead of sending many concurrently.
        let (first, rest) = expired.split_at(expired.len().min(1));
        for chunk in [first].into_iter().chain(rest.chunks(S::MAX_IN_FLIGHT / 4)) {
            for removed in join_all(chunk.iter().map(|lock| self.remove_expired(lock.get()))).await
            {
                match removed {
                    Ok(()) => {}
                    Err(error) if error.is_transient() => return false,
                    Err(_) => is_clean = false,
                }
            }
        }

        is_clean
    }

    /// Removes the nodes that a caller has neither renewed nor released. The server would otherwise
    /// keep them beyond their ttl, or forever.
    async fn remove_expired(&self, lock: Lock<'_>) -> Result<()> {
        let lock = &lock;
        let nodes = self.nodes_of(lock).await?;

        // Check the expiry again, because the caller may have started a new attempt during the
        // read. An attempt that starts after this check is safe too. It rewrites the node before
        // relying on it, which makes our removal fail its compare-and-swap.
        if self
            .registry
            .get(lock)
            .is_some_and(|caller| caller.is_expired(Time::now()))
        {
            let removed =
                try_join_all(nodes.iter().map(|node| self.service.remove(lock, node))).await?;
            self.registry.remove_if(lock, |caller| {
                let is_clean = !removed.contains(&false) && caller.is_expired(Time::now());
                if is_clean {
                    caller.cleaned(Time::now());
                }
                is_clean
            });
        }

        Ok(())
    }

    /// Removes a caller's reservation by compare-and-swap. A release would instead remove any node
    /// with the caller's token, but the caller may belong to another lock manager that shares this
    /// store, and may be turning its reservation into a lock.
    async fn remove_reservation(&self, lock: &Lock<'_>) -> Result<()> {
        let caller = self.registry.get(lock).unwrap_or_default();
        if let Some(node) = caller.reservation()
            && self.service.remove(lock, node).await?
        {
            self.registry.remove_if(lock, |caller| {
                caller.renewed(node, None);
                caller.node.is_none() && caller.unanswered_since.is_none()
            });
        }

        Ok(())
    }

    /// Periodically sends a cheap read while callers are waiting. A watch can't detect a dead
    /// connection, but a read that times out causes the connection to be replaced.
    async fn probe_while_waiting(&self) {
        let waits =
            |caller: &CallerState| caller.node.as_ref().is_some_and(|node| node.entry.waits());
        loop {
            sleep(PROBE).await;
            if self.registry.any(waits) {
                let _ = self.service.base(self.timeout).await;
            }
        }
    }
}

impl<S> fmt::Debug for CoordinatedStore<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

impl<S: Service> Store for CoordinatedStore<S> {
    fn check(&self, lock: &Lock<'_>) -> Result<(), Unsupported> {
        self.service.check(lock)
    }

    fn connect(&self) -> Reply<'_, ()> {
        boxed(self.service.connect())
    }

    /// Removes this store's reservations, and closes the session. Reservations stay in the queue
    /// after their calls return, so they must be removed before the process exits.
    fn disconnect(&self) -> Boxed<'_, ()> {
        let reserves = |caller: &CallerState| caller.reservation().is_some();
        let remove = async |lock: OwnedLock| self.remove_reservation(&lock.get()).await;

        boxed(async move {
            let reservations = self.registry.select(self.timeout, reserves);
            let _ = try_join_all(reservations.into_iter().map(remove)).await;

            let is_idle = || !self.registry.any(|_| true);
            self.service.disconnect(is_idle).await;
        })
    }

    fn capabilities(&self, _: &str) -> Capabilities<'_> {
        Capabilities::standalone(self)
            .with_shard(Shard::new(0, S::MAX_IN_FLIGHT))
            .with_overtaking()
            .with_longest_result(S::MAX_RESULT_BYTES)
    }

    fn ping<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, ()> {
        boxed(async move {
            let answer = repeat_if_interrupted(|| self.service.ping(&lock)).await;
            if lock.is_of_holder && answer.as_ref().is_err_and(StoreError::is_unanswered) {
                self.service.retire_if_silent_for(lock.timeout);
            }
            answer
        })
    }

    fn acquire<'a>(&'a self, locks: &'a [Lock<'a>]) -> Reply<'a, Acquired> {
        boxed(self.acquire_all(locks))
    }

    fn wait<'a>(&'a self, lock: Lock<'a>, report: OnWaitEvent<'a>) -> Option<Reply<'a, Acquired>> {
        (S::HAS_QUEUE || lock.allows_any_order)
            .then(|| boxed(async move { self.wait_for(&lock, report).await }))
    }

    fn renew<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Renewed>) -> Boxed<'a, ()> {
        concurrently(S::MAX_IN_FLIGHT, locks, answer, move |lock| async move {
            let renewed = self.renew_one(lock).await;
            if renewed.as_ref().is_err_and(StoreError::is_unanswered) {
                self.service.retire_if_silent_for(lock.timeout);
            }
            renewed
        })
    }

    fn release<'a>(&'a self, locks: &'a [Lock<'a>], answer: Answer<'a, Released>) -> Boxed<'a, ()> {
        self.service.sweeping().count_writes(locks.len());
        concurrently(S::MAX_IN_FLIGHT, locks, answer, |lock| {
            self.release_one(lock)
        })
    }

    fn fencing_token<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, Option<FencingToken>> {
        boxed(async move { self.mint(&lock).await })
    }

    fn result<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, Option<String>> {
        boxed(async move { repeat_if_interrupted(|| self.saved_result(&lock)).await })
    }

    fn forget<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, bool> {
        boxed(async move { self.service.forget(&lock).await })
    }

    fn replace_result<'a>(
        &'a self,
        lock: Lock<'a>,
        old: Option<&'a str>,
        new: &'a str,
        keep: Duration,
    ) -> Reply<'a, Option<String>> {
        let replacement = Replacement { old, new, keep };
        boxed(async move {
            // If the first attempt has lost a race, the second one finds the winner's result. A race
            // mustn't make us lock the key, because a caller that isn't polled would keep that lock.
            for _ in 0..2 {
                match self.service.replace_result(&lock, replacement).await? {
                    Replaced::Done => {
                        self.service.sweeping().count_writes(1);
                        return Ok(replacement.done());
                    }
                    Replaced::Found(found) => return Ok(found),
                    Replaced::Contended => {}
                }
            }

            // Fall back to acquiring the lock, because only an acquisition can evict the node of a
            // crashed holder.
            boxed(replace_under_lock(self, lock, replacement)).await
        })
    }

    fn status<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, LockStatus> {
        boxed(async move { repeat_if_interrupted(|| self.status_of(&lock)).await })
    }

    fn list<'a>(&'a self, prefix: &'a str, timeout: Duration) -> Pages<'a> {
        self.pages(prefix, timeout)
    }

    fn list_results<'a>(
        &'a self,
        prefix: &'a str,
        suffix: &'a str,
        timeout: Duration,
    ) -> Pages<'a, String> {
        pages(String::new(), move |cursor| async move {
            let page = repeat_if_interrupted(|| self.service.results(prefix, &cursor, timeout));
            let (mut keys, next) = page.await?;
            keys.retain(|key| key.starts_with(prefix) && key.ends_with(suffix));
            Ok((keys, next))
        })
    }

    fn revoke_token<'a>(&'a self, lock: Lock<'a>) -> Reply<'a, Vec<Holder>> {
        let token = lock.token;
        let lock = Lock { token: "", ..lock };
        boxed(async move { self.revoke_holders(&lock, token).await })
    }

    fn diagnose(&self, timeout: Duration) -> Boxed<'_, Vec<Finding>> {
        boxed(self.service.diagnose(timeout))
    }

    fn run_in_background(&self, lost: Lost) -> Boxed<'_, ()> {
        boxed(
            join3(
                self.report_lost_and_clean(lost),
                self.probe_while_waiting(),
                self.service.maintain(),
            )
            .map(drop),
        )
    }
}

/// Sends a request that is safe to repeat, and retries it once if the connection was closed. The
/// connection may have been closed while it was idle.
pub(crate) async fn repeat_if_interrupted<T, F: Future<Output = Result<T>>>(
    send: impl Fn() -> F,
) -> Result<T> {
    match send().await {
        Err(error) if error.is_interrupted() => send().await,
        answer => answer,
    }
}
