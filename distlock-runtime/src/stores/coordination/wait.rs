//! Waiting for a lock. A watch wakes the caller, which otherwise only keeps its node in the queue alive. Without a queue, it has no node.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::select;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::attempt::{Outcome, Stay};
use super::{CoordinatedStore, Entry, Reply, Service};
use crate::store::{Acquired, Lock, OnWaitEvent, WaitEvent};
use crate::stores::pace::patience;

/// The ttl of a waiter's node. Those behind it don't wait for that: they evict it when it misses its turn.
const SHORTEST_TTL: u64 = 21;

/// The ttl is a second for this many waiters, which bounds their writes to three times as many a second.
const WAITERS_PER_SECOND: u64 = 150;

/// The pause after a transient error, in milliseconds.
const AFTER_ERROR: std::ops::Range<u64> = 50..150;

/// The pause in which the callers of other processes can take a lock without a queue, in milliseconds.
const FOR_OTHERS: std::ops::Range<u64> = 25..75;

/// The pause after a watch has broken. Without a watch, the caller polls at this interval.
const POLL: Duration = Duration::from_millis(300);

/// A caller without a node reads at least this often, because a watch on a dead connection tells nothing.
const LONGEST_PAUSE: Duration = Duration::from_secs(20);

impl<S: Service> CoordinatedStore<S> {
    pub(super) async fn wait_for(&self, lock: &Lock<'_>, report: OnWaitEvent<'_>) -> Reply<Acquired> {
        let lock = &Lock { asked_before: true, ..*lock };
        let (wakeup, _counted) = (Arc::new(Notify::new()), self.waiters.count());
        if !S::HAS_QUEUE && lock.was_ours {
            sleep(Duration::from_millis(fastrand::u64(FOR_OTHERS))).await;
        }
        let watching = async {
            loop {
                self.service.watch(lock, &wakeup).await;
                sleep(POLL).await;
                wakeup.notify_one();
            }
        };
        select(pin!(self.ask_until_granted(lock, &wakeup, report)), pin!(watching)).await.factor_first().0
    }

    async fn ask_until_granted(&self, lock: &Lock<'_>, wakeup: &Notify, report: OnWaitEvent<'_>) -> Reply<Acquired> {
        loop {
            let ttl = Duration::from_secs((self.waiters.get() as u64 / WAITERS_PER_SECOND).max(SHORTEST_TTL));
            let stay =
                if S::HAS_QUEUE { Stay::Waiting(Entry::waiting(lock, ttl, patience(lock))) } else { Stay::Never };
            report(WaitEvent::Asking);
            // In a box, the request takes no memory while the waiter is idle.
            let answer = match Box::pin(self.attempt(lock, &stay)).await {
                // Without a queue, nobody can tell whether others wait.
                Ok(Outcome::Granted { contended }) => self.granted(Some(lock), contended || !S::HAS_QUEUE).await,
                Ok(Outcome::Done(result)) => Ok(Acquired::Done(result)),
                Ok(Outcome::Refused { refusal, recheck }) => {
                    report(WaitEvent::Refused(&refusal));
                    let pause = if S::HAS_QUEUE { recheck.min(self.until_heartbeat(lock)) } else { refusal.remaining };
                    let _ = timeout(pause.min(LONGEST_PAUSE), wakeup.notified()).await;
                    continue;
                }
                Err(error) => Err(error),
            };
            match answer {
                Err(error) if error.is_transient() => report(WaitEvent::Failed(&error)),
                last => return last,
            }
            sleep(Duration::from_millis(fastrand::u64(AFTER_ERROR))).await;
        }
    }

    fn until_heartbeat(&self, lock: &Lock<'_>) -> Duration {
        let node = self.registry.get(lock).and_then(|record| record.node);
        node.map(|node| node.entry.ttl / 3).unwrap_or_default()
    }
}
