//! Waiting for a lock. A watch wakes the caller, which otherwise only keeps its node in the queue
//! alive. Without a queue, it has no node.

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
use crate::store::{Acquired, Lock, OnWaitEvent, Refusal};
use crate::stores::Result;
use crate::stores::wait::ask_until_granted;
use crate::stores::wait::pace::waiter_timeout;

/// The ttl of a waiter's node. Those behind it don't wait for that: they evict it when it misses
/// its turn.
const MIN_TTL_SECS: u64 = 21;

/// The ttl is a second for this many waiters, which bounds their writes to three times as many a
/// second.
const WAITERS_PER_SECOND: u64 = 150;

/// The pause in which the callers of other processes can take a lock without a queue, in
/// milliseconds.
const YIELD_MILLIS: std::ops::Range<u64> = 25..75;

/// The pause after a watch has broken. Without a watch, the caller polls at this interval.
const POLL: Duration = Duration::from_millis(300);

/// A caller without a node reads at least this often, because a watch on a dead connection tells
/// nothing.
const MAX_PAUSE: Duration = Duration::from_secs(20);

impl<S: Service> CoordinatedStore<S> {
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
                wakeup.notify_one();
            }
        };
        let pause = |refusal: Refusal, recheck: Duration| {
            let pause = if S::HAS_QUEUE {
                recheck.min(self.until_heartbeat(lock))
            } else {
                refusal.remaining
            };
            timeout(pause.min(MAX_PAUSE), wakeup.notified()).map(drop)
        };
        let asking = ask_until_granted(report, || self.ask_in_queue(lock), pause, pending);
        select(pin!(asking), pin!(watching)).await.factor_first().0
    }

    /// With a refusal, this also returns when to ask again.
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
            // Without a queue, nobody can tell whether others wait.
            acquired = self
                .granted(Some(lock), grant.contended || !S::HAS_QUEUE)
                .await?;
        }
        Ok((acquired, recheck))
    }

    fn until_heartbeat(&self, lock: &Lock<'_>) -> Duration {
        let node = self.registry.get(lock).and_then(|record| record.node);
        node.map(|node| node.entry.ttl / 3).unwrap_or_default()
    }
}
