//! Batches the heartbeats of idle waiters, so that many waiters need only a few requests.
//!
//! A store drops a waiter from its queue unless the waiter sends regular heartbeats.
//! [`Heartbeats::due`] has an entry for each idle waiter, with the time of its next heartbeat. The
//! entry is a weak pointer to an [`IdleWaiter`], which the waiter's future owns. A waiter that is
//! woken or cancelled therefore drops out of the schedule without having to search for its entry.
//!
//! Every [`TICK`], the background task [`Heartbeats::run`] takes these steps:
//!
//! 1. Take the waiters that are due, and group them by the server that has their key.
//! 2. Start a round for each server that doesn't have one in flight. A round sends the heartbeats
//!    of that server's waiters in batches, one batch at a time.
//! 3. Reschedule each waiter that still can't have the lock, and leave the refusal in its mailbox.
//! 4. Wake all other waiters, which then send their own requests.
//!
//! # Invariants
//!
//! - A heartbeat never adds a waiter to a queue, so a late heartbeat can't bring back a waiter that
//!   has left.
//! - Each idle waiter is either scheduled, in a round, or already woken. When a request fails or
//!   the background task ends, the affected waiters are woken.
//! - Heartbeats stop for a waiter whose future hasn't been polled for [`MAX_SILENCE`]. The waiter
//!   then loses its position instead of blocking the queue.

use std::collections::{HashMap, HashSet};
use std::future::poll_fn;
use std::mem::DropGuard;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::pace::{BATCH_THRESHOLD, Pace};
use super::wakeups::{Wakeup, Wakeups};
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::base::gauge::Gauge;
use crate::base::sync::Mutex;
use crate::store::{Lock, OnWaitEvent, OwnedLock, Refusal, StoreError, WaitEvent};

/// The maximum number of waiters in one request.
const MAX_BATCH_LEN: usize = 500;
/// The interval at which due heartbeats are collected.
const TICK: Duration = Duration::from_millis(25);

/// The amount that each of the store's waiters adds to the heartbeat interval. Growing the interval
/// with the number of waiters limits the writes to the store.
const SPACING: Duration = Duration::from_micros(100);

/// The longest heartbeat interval. Heartbeats are timestamped in the future to cover the interval,
/// and the Redis store treats a timestamp further ahead than this as a clock error.
const MAX_INTERVAL: Duration = Duration::from_secs(1);

/// How long heartbeats continue for a waiter whose future isn't being polled. A lock manager polls
/// each live waiter more often than this.
const MAX_SILENCE: Duration = Duration::from_secs(15);

/// The reply to a batch: for each waiter, the refusal that still applies, or `None` if the waiter
/// must send its own request.
pub(crate) type Refusals = Vec<Option<Refusal>>;

/// A store that can send the heartbeats of several waiters in one request.
pub(crate) trait SendHeartbeats: Sync {
    /// Returns an ID for the server that stores `key`. All keys in a batch belong to the same
    /// server.
    fn node(&self, _key: &str) -> u64 {
        0
    }

    /// Sends a heartbeat for each waiter. The heartbeat holds the waiter's position for as long as
    /// the waiter's own request would, plus `extra`. It must never add a waiter to a queue.
    fn send(
        &self,
        locks: &[Lock<'_>],
        extra: Duration,
    ) -> impl Future<Output = Result<Refusals, StoreError>> + Send;
}

/// The heartbeat schedule of one store.
#[derive(Default)]
pub(crate) struct Heartbeats {
    /// The idle waiters, unordered, each with the time of its next heartbeat.
    due: Mutex<Vec<(Time, Weak<IdleWaiter>)>>,
    /// Wakes the background task when a waiter is added.
    added: Notify,
    /// Counts the running background tasks. A store that is used without a lock manager has none.
    senders: Gauge,
}

/// A waiter whose heartbeats the background task sends.
struct IdleWaiter {
    lock: OwnedLock,
    pace: Pace,
    mailbox: Mutex<Mailbox>,
}

/// The data that a waiter and the background task pass to each other.
struct Mailbox {
    /// When the waiter's future was last polled.
    polled: Time,
    /// The refusal from the last heartbeat, and when it arrived. Cleared when the waiter reports
    /// it.
    refusal: Option<(Refusal, Time)>,
}

impl Heartbeats {
    /// Returns `true` if a background task is running. Otherwise, waiters have to poll by
    /// themselves.
    pub(crate) fn are_sent(&self) -> bool {
        self.senders.get() > 0
    }

    /// Hands a waiter's heartbeats to the background task, and waits until the waiter is woken. The
    /// first heartbeat is sent after `pause`.
    pub(crate) async fn keep(
        &self,
        lock: &Lock<'_>,
        pace: Pace,
        pause: Duration,
        wakeup: &Wakeup<'_>,
        report: OnWaitEvent<'_>,
    ) {
        let idle = Arc::new(IdleWaiter {
            lock: OwnedLock::new(&Lock {
                save: None,
                ..*lock
            }),
            pace,
            mailbox: Mutex::new(Mailbox {
                polled: Time::now(),
                refusal: None,
            }),
        });
        self.due
            .lock()
            .push((Time::after(pause), Arc::downgrade(&idle)));
        self.added.notify_one();

        let mut woken = pin!(wakeup.woken());
        // A heartbeat that returns a refusal doesn't wake the waiter, so report the refusal
        // whenever this future is next polled.
        poll_fn(|cx| {
            if let Some(refusal) = idle.take_refusal() {
                report(WaitEvent::Refused(&refusal));
            }
            woken.as_mut().poll(cx)
        })
        .await;
    }

    /// Runs the background task. It sends each server's heartbeats independently, so that an
    /// unresponsive server doesn't delay heartbeats to other servers.
    pub(crate) async fn run(&self, store: &impl SendHeartbeats, wakeups: &Wakeups) {
        // When this task ends, nothing would schedule its waiters again, so it wakes them all. They
        // may still need the lock, because another lock manager can share the store.
        let wake_all = DropGuard::new((), |()| wakeups.wake_up_to(usize::MAX));
        let _sender = (self.senders.count(), wake_all);
        let mut rounds = FuturesUnordered::new();
        let mut busy = HashSet::new();
        let mut by_node = HashMap::<u64, Vec<_>>::new();

        loop {
            if rounds.is_empty() && self.due.lock().is_empty() {
                self.added.notified().await;
            }

            let tick = Instant::now() + TICK;
            while let Ok(Some(node)) = timeout_at(tick, rounds.next()).await {
                busy.remove(&node);
            }
            // Wait for the rest of the tick, because the loop above exits early if no rounds are
            // left.
            sleep_until(tick).await;

            for idle in self.take_due() {
                by_node
                    .entry(store.node(idle.lock.get().key))
                    .or_default()
                    .push(idle);
            }

            // If a server's previous heartbeats are still being sent, its waiters stay in `by_node`
            // until a later tick.
            for (node, due) in by_node.extract_if(|node, _| busy.insert(*node)) {
                rounds.push(boxed(async move {
                    self.round(store, due, wakeups).await;
                    node
                }));
            }
        }
    }

    /// Sends the heartbeats for one server. Only one batch is in flight at a time, so a renewal
    /// never queues behind more than one.
    ///
    /// After a failure, the remaining waiters are woken without a heartbeat. They then send their
    /// own requests, which are subject to the lock manager's admission control.
    async fn round(
        &self,
        store: &impl SendHeartbeats,
        due: Vec<Arc<IdleWaiter>>,
        wakeups: &Wakeups,
    ) {
        let extra = (SPACING * u32::try_from(wakeups.len()).unwrap_or(u32::MAX)).min(MAX_INTERVAL);
        let mut works = true;
        for batch in due.chunks(MAX_BATCH_LEN) {
            let refusals = if works {
                send(store, batch, extra).await
            } else {
                None
            };
            works = refusals.is_some();

            let mut refusals = refusals.into_iter().flatten();
            for idle in batch {
                self.reschedule(idle, refusals.next().flatten(), extra, wakeups);
            }
        }
    }

    /// Removes the due entries from the schedule, and returns the waiters that still exist.
    fn take_due(&self) -> Vec<Arc<IdleWaiter>> {
        let now = Time::now();
        self.due
            .lock()
            .extract_if(.., |(at, _)| *at <= now)
            .filter_map(|(_, idle)| idle.upgrade())
            .collect()
    }

    /// Schedules a waiter's next heartbeat. Wakes the waiter instead if the last heartbeat returned
    /// no refusal (`obstacle` is `None`), if too few waiters are left for batching, or if the
    /// waiter isn't being polled.
    fn reschedule(
        &self,
        idle: &Arc<IdleWaiter>,
        obstacle: Option<Refusal>,
        extra: Duration,
        wakeups: &Wakeups,
    ) {
        let now = Time::now();
        let pace = idle.pace;
        let stays = wakeups.len() > BATCH_THRESHOLD
            && now.saturating_since(idle.mailbox.lock().polled) < MAX_SILENCE;
        let Some(refusal) = obstacle else {
            return wakeups.wake(idle.lock.get().token);
        };
        if !stays {
            return wakeups.wake(idle.lock.get().token);
        }

        // Send heartbeats less often when there are many waiters, by lengthening the interval to
        // `extra`. Don't lengthen it beyond half the time since the queue last moved.
        let pause = pace
            .pause(wakeups.may_come(), now)
            .max(extra.min(now.saturating_since(pace.moved) / 2));
        let pause = if refusal.remaining.is_zero() {
            pause
        } else {
            pace.before_expiry(pause, refusal.remaining)
        };

        idle.mailbox.lock().refusal = Some((refusal, now));
        self.due
            .lock()
            .push((now.saturating_add(pause), Arc::downgrade(idle)));
    }
}

/// Sends one batch, using the longest timeout among its waiters. Retries once, in case the request
/// timed out while this process was paused. Returns `None` if both attempts fail.
async fn send(
    store: &impl SendHeartbeats,
    batch: &[Arc<IdleWaiter>],
    extra: Duration,
) -> Option<Refusals> {
    let timeout = batch.iter().map(|idle| idle.lock.get().timeout).max()?;
    let locks: Vec<_> = batch
        .iter()
        .map(|idle| Lock {
            timeout,
            ..idle.lock.get()
        })
        .collect();

    match store.send(&locks, extra).await {
        Ok(refusals) => Some(refusals),
        Err(_) => store.send(&locks, extra).await.ok(),
    }
}

impl IdleWaiter {
    /// Records that the waiter was polled, and takes the last heartbeat's refusal. The time since
    /// that heartbeat is subtracted from the refusal's `remaining`.
    fn take_refusal(&self) -> Option<Refusal> {
        let now = Time::now();
        let mut mailbox = self.mailbox.lock();
        mailbox.polled = now;

        let (refusal, at) = mailbox.refusal.take()?;
        Some(Refusal {
            remaining: refusal.remaining.saturating_sub(now.saturating_since(at)),
            ..refusal
        })
    }
}
