//! Waits for a lock.
//!
//! A waiter repeats its attempt whenever a watch reports that the key has changed. It also retries
//! on a timer, both to keep its own node alive and to evict expired nodes ahead of it. If the
//! service has no queue, waiters have no nodes, and they all race for the lock when it becomes
//! free.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::select;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::attempt::OnRefusal;
use super::{CoordinatedStore, Entry, Service};
use crate::builtin::Result;
use crate::builtin::wait::ask_until_granted;
use crate::builtin::wait::pace::waiter_timeout;
use crate::store::{Acquired, Lock, OnWaitEvent, Refusal};

/// The minimum ttl of a waiter's node. A crashed waiter doesn't block the queue for the whole ttl,
/// because the waiters behind it evict its node when it misses its turn.
const MIN_TTL_SECS: u64 = 21;

/// Scales a waiter's ttl with the load: the ttl in seconds is the store's number of waiters divided
/// by this constant. Each waiter writes about three times per ttl, so all waiters together perform
/// at most about `3 * WAITERS_PER_SECOND` writes per second.
const WAITERS_PER_SECOND: u64 = 150;

/// How long a process waits before it requests a lock that it has just released, if the service has
/// no queue. The delay gives other processes a chance.
const YIELD_MILLIS: std::ops::Range<u64> = 25..75;

/// The delay before a broken watch is restarted. If watches keep failing, the waiter polls at this
/// interval.
const POLL: Duration = Duration::from_millis(300);

/// The longest pause between two attempts. The pause needs a limit because a watch on a dead
/// connection would never wake the waiter.
const MAX_PAUSE: Duration = Duration::from_secs(20);

impl<S: Service> CoordinatedStore<S> {
    /// Waits until the lock is granted, or the key has a saved result.
    pub(super) async fn wait_for(
        &self,
        lock: &Lock<'_>,
        report: OnWaitEvent<'_>,
    ) -> Result<Acquired> {
        let lock = &Lock {
            asked_before: true,
            ..*lock
        };
        let wakeup = Arc::new(Notify::new());
        let _counted = self.waiters.count();

        if !S::HAS_QUEUE && lock.was_ours {
            sleep(Duration::from_millis(fastrand::u64(YIELD_MILLIS))).await;
        }

        let watching = async {
            loop {
                self.service.watch(lock, &wakeup).await;
                sleep(POLL).await;
                // The key may have changed while there was no watch.
                wakeup.notify_one();
            }
        };

        let wait = |refusal: Refusal, recheck: Duration| {
            let pause = if S::HAS_QUEUE {
                recheck.min(self.until_heartbeat(lock))
            } else {
                refusal.remaining
            };
            timeout(pause.min(MAX_PAUSE), wakeup.notified()).map(drop)
        };

        let asking = ask_until_granted(report, || self.ask_in_queue(lock), wait, pending);
        select(pin!(asking), pin!(watching)).await.factor_first().0
    }

    /// Makes one attempt as a waiter. Returns the outcome and, for a refusal, how long to wait
    /// before reading the key again.
    async fn ask_in_queue(&self, lock: &Lock<'_>) -> Result<(Acquired, Duration)> {
        let ttl =
            Duration::from_secs((self.waiters.get() as u64 / WAITERS_PER_SECOND).max(MIN_TTL_SECS));
        let on_refusal = if S::HAS_QUEUE {
            OnRefusal::Wait(Entry::waiting(lock, ttl, waiter_timeout(lock)))
        } else {
            OnRefusal::Leave
        };

        let (mut acquired, recheck) = self.attempt(lock, &on_refusal).await?;
        if let Acquired::Granted(grant) = acquired {
            // On a service without queues, we can't tell whether other callers are waiting. Report
            // the lock as contended, so that this process releases it soon instead of continuing to
            // pass it between local callers.
            acquired = self
                .granted(Some(lock), grant.contended || !S::HAS_QUEUE)
                .await?;
        }

        Ok((acquired, recheck))
    }

    /// Returns how long the waiter may pause before it must rewrite its node, or zero if it has no
    /// node.
    fn until_heartbeat(&self, lock: &Lock<'_>) -> Duration {
        let node = self.registry.get(lock).and_then(|caller| caller.node);
        node.map_or_default(|node| node.entry.ttl / 3)
    }
}
