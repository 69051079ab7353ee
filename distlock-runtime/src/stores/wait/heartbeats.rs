//! Keeps the places of many idle waiters in a few requests. A waiter is woken only when it has to
//! ask by itself.

use std::collections::{HashMap, HashSet};
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout_at};

use super::pace::{BATCH_THRESHOLD, Pace};
use super::wakeups::{Wakeup, Wakeups};
use crate::clock::Time;
use crate::gauge::Gauge;
use crate::store::{Lock, OnWaitEvent, OwnedLock, Refusal, StoreError, WaitEvent};
use crate::sync::Mutex;

const MAX_BATCH_LEN: usize = 500;
const TICK: Duration = Duration::from_millis(25);

/// The interval grows by this with each waiter, which bounds the store's writes.
const SPACING: Duration = Duration::from_micros(100);

/// Redis takes a heartbeat that is dated further ahead for a wrong clock.
const MAX_INTERVAL: Duration = Duration::from_secs(1);

/// A lock manager polls each waiter more often than this. One that isn't polled must not keep its
/// place for ever.
const MAX_SILENCE: Duration = Duration::from_secs(15);

/// For each waiter, who is still in its way. `None` if it has to ask.
pub(crate) type Refusals = Vec<Option<Refusal>>;

pub(crate) trait SendHeartbeats: Sync {
    /// Only the keys of one node go into a batch.
    fn node(&self, _key: &str) -> u64 {
        0
    }

    /// Keeps the places of these waiters, for `extra` longer than their own requests do. It never
    /// adds a place.
    fn send(
        &self,
        locks: &[Lock<'_>],
        extra: Duration,
    ) -> impl Future<Output = Result<Refusals, StoreError>> + Send;
}

#[derive(Default)]
pub(crate) struct Heartbeats {
    due: Mutex<Vec<(Time, Weak<IdleWaiter>)>>,
    added: Notify,
    /// A store may be used without a lock manager. Then nobody sends batches.
    senders: Gauge,
}

struct IdleWaiter {
    lock: OwnedLock,
    pace: Pace,
    mailbox: Mutex<Mailbox>,
}

struct Mailbox {
    polled: Time,
    /// What the last heartbeat found, and when.
    refusal: Option<(Refusal, Time)>,
}

impl Heartbeats {
    pub(crate) fn are_sent(&self) -> bool {
        self.senders.get() > 0
    }

    /// Has a waiter's place kept, from the end of `pause` on, until the waiter is woken.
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
        poll_fn(|cx| {
            if let Some(refusal) = idle.take_refusal() {
                report(WaitEvent::Refused(&refusal));
            }
            woken.as_mut().poll(cx)
        })
        .await;
    }

    /// Each node has its own rounds, so that a silent one delays no other.
    pub(crate) async fn run(&self, store: &impl SendHeartbeats, wakeups: &Wakeups) {
        let _sender = (self.senders.count(), WakeAllOnDrop(wakeups));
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
            sleep_until(tick).await;
            for idle in self.take_due() {
                by_node
                    .entry(store.node(idle.lock.get().key))
                    .or_default()
                    .push(idle);
            }
            for (node, due) in by_node.extract_if(|node, _| busy.insert(*node)) {
                rounds.push(self.round(store, due, wakeups).map(move |()| node));
            }
        }
    }

    /// Sends one batch at a time, so that a renewal never waits for more. After a failure, the
    /// waiters ask by themselves, under the lock manager's admission control.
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

    fn take_due(&self) -> Vec<Arc<IdleWaiter>> {
        let now = Time::now();
        self.due
            .lock()
            .extract_if(.., |(at, _)| *at <= now)
            .filter_map(|(_, idle)| idle.upgrade())
            .collect()
    }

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
        let Some(refusal) = obstacle.filter(|_| stays) else {
            return wakeups.wake(idle.lock.get().token);
        };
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

/// A sender that ends takes its rounds with it, and other lock managers may share the store.
struct WakeAllOnDrop<'a>(&'a Wakeups);

impl Drop for WakeAllOnDrop<'_> {
    fn drop(&mut self) {
        self.0.wake_up_to(usize::MAX);
    }
}

/// Tries twice, because a stall of this process fails the request in flight.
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
