//! Routes a server's notifications to waiters by token.
//!
//! A store has one subscription for all of its waiters. The subscription starts when the first
//! caller is refused, and ends a few seconds after the last waiter leaves.
//!
//! Each waiter has a [`Notify`], which remembers a notification that arrives during a request. A
//! waiter that misses a notification discovers the free lock with its next request or heartbeat.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::select;
use tokio::sync::Notify;
use tracing::{debug, warn};

use super::pace::BATCH_THRESHOLD;
use crate::base::sync::Mutex;
use crate::store::StoreError;

/// The backoff after a subscription has failed with a transient error.
const PAUSE: Duration = Duration::from_millis(500);

/// The backoff after a permanent error.
const LONG_PAUSE: Duration = Duration::from_secs(10);

/// A subscription ends once no caller has waited for a whole interval of this length.
///
/// Its connection therefore stays open for up to 8 s after the last call stops waiting.
const IDLE_CHECK: Duration = Duration::from_secs(4);

/// The waiters of a store, and the state of its subscription.
#[derive(Default)]
pub(crate) struct Wakeups {
    by_token: Mutex<HashMap<String, Arc<Notify>>>,
    /// Counts calls to [`need`](Self::need), so that we notice a wait that starts and finishes
    /// between two idle checks.
    waits: AtomicUsize,
    /// Whether the store needs a subscription.
    needed: AtomicBool,
    /// Wakes [`keep`](Self::keep) when `needed` is set.
    begin: Notify,
    /// Set if the server can't send notifications. The first waiter then has to poll frequently.
    never_come: AtomicBool,
    /// Whether the last subscription failed. Only the first of several consecutive failures logs a
    /// warning.
    failed: AtomicBool,
}

impl Wakeups {
    /// Registers a waiter, until the returned guard is dropped.
    pub(crate) fn register(&self, token: &str) -> Wakeup<'_> {
        let notify = Arc::new(Notify::new());
        self.by_token
            .lock()
            .insert(token.to_owned(), notify.clone());
        Wakeup {
            wakeups: self,
            token: token.to_owned(),
            notify,
        }
    }

    /// Starts the subscription, unless it is running.
    pub(crate) fn need(&self) {
        self.waits.fetch_add(1, Ordering::Relaxed);
        if !self.needed.load(Ordering::Relaxed) && !self.needed.swap(true, Ordering::Relaxed) {
            self.begin.notify_one();
        }
    }

    /// Stops the subscription, without logging a warning, until the next waiter needs it. Returns
    /// `false` if there are still waiters.
    pub(crate) fn pause(&self) -> bool {
        let waiters = self.by_token.lock();
        if waiters.is_empty() {
            self.needed.store(false, Ordering::Relaxed);
        }
        waiters.is_empty()
    }

    /// Keeps the store subscribed while callers [`need`](Self::need) it. `subscribe` runs one
    /// subscription until it fails or is dropped. Never returns.
    pub(crate) async fn keep<F: Future<Output = StoreError>>(&self, subscribe: impl Fn() -> F) {
        loop {
            while !self.needed.load(Ordering::Relaxed) {
                self.begin.notified().await;
            }

            // Wake the next task that is waiting in this method. Another lock manager may share the
            // store and outlive ours, so its task must subscribe too.
            self.begin.notify_one();

            select(pin!(self.until_idle()), pin!(self.resubscribe(&subscribe))).await;
        }
    }

    /// Waits until no caller has waited for [`IDLE_CHECK`], and then pauses the subscription.
    async fn until_idle(&self) {
        loop {
            let waits = self.waits.load(Ordering::Relaxed);
            tokio::time::sleep(IDLE_CHECK).await;
            if waits == self.waits.load(Ordering::Relaxed) && self.pause() {
                return;
            }
        }
    }

    /// Subscribes again after each failure, until the subscription is paused.
    async fn resubscribe<F: Future<Output = StoreError>>(&self, subscribe: impl Fn() -> F) {
        while self.needed.load(Ordering::Relaxed) {
            let error = subscribe().await;
            if !self.needed.load(Ordering::Relaxed) {
                return;
            }

            if self.failed.swap(true, Ordering::Relaxed) {
                debug!(target: "distlock", %error, "still can't subscribe to notifications");
            } else {
                warn!(
                    target: "distlock", %error,
                    "can't subscribe to notifications; waiting calls will poll for the lock \
                     instead, which is slower but still safe"
                );
            }

            tokio::time::sleep(if error.is_transient() {
                PAUSE
            } else {
                LONG_PAUSE
            })
            .await;
        }
    }

    /// Records that the server can't send notifications.
    pub(crate) fn never_come(&self) {
        self.never_come.store(true, Ordering::Relaxed);
    }

    /// Returns `true` unless notifications are known not to work at the moment.
    pub(crate) fn may_come(&self) -> bool {
        !self.never_come.load(Ordering::Relaxed) && !self.failed.load(Ordering::Relaxed)
    }

    /// Returns the number of waiters.
    pub(crate) fn len(&self) -> usize {
        self.by_token.lock().len()
    }

    /// Records that a subscription has started, and wakes waiters that may have missed an earlier
    /// notification. At most [`BATCH_THRESHOLD`] waiters are woken. The rest catch up with their
    /// next heartbeat.
    pub(crate) fn subscribed(&self) {
        self.failed.store(false, Ordering::Relaxed);
        self.wake_up_to(BATCH_THRESHOLD);
    }

    /// Wakes up to `count` waiters, in no particular order.
    pub(crate) fn wake_up_to(&self, count: usize) {
        for notify in self.by_token.lock().values().take(count) {
            notify.notify_one();
        }
    }

    /// Wakes the waiter with this token, if there is one.
    pub(crate) fn wake(&self, token: &str) {
        if let Some(notify) = self.by_token.lock().get(token) {
            notify.notify_one();
        }
    }
}

/// The registration of one waiter.
pub(crate) struct Wakeup<'a> {
    wakeups: &'a Wakeups,
    token: String,
    notify: Arc<Notify>,
}

impl Wakeup<'_> {
    /// Waits for a notification. Returns immediately if one has arrived since the last call.
    pub(crate) async fn woken(&self) {
        self.notify.notified().await;
    }
}

impl Drop for Wakeup<'_> {
    fn drop(&mut self) {
        let mut by_token = self.wakeups.by_token.lock();
        // Remove only our own entry. The next caller in this process may already have taken over
        // the token and registered under it.
        if by_token
            .get(&self.token)
            .is_some_and(|notify| Arc::ptr_eq(notify, &self.notify))
        {
            by_token.remove(&self.token);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::pending;

    use futures_util::FutureExt;

    use super::*;
    use crate::base::gauge::Gauge;

    #[tokio::test(start_paused = true)]
    async fn a_subscription_stays_open_while_callers_wait() {
        let (wakeups, open) = (Wakeups::default(), Gauge::default());
        let mut task = pin!(wakeups.keep(|| async {
            let _open = open.count();
            pending().await
        }));
        let mut open_after = async |time| {
            tokio::time::timeout(time, &mut task).await.unwrap_err();
            open.get()
        };

        for _ in 0..2 {
            let waiter = wakeups.register("token");
            wakeups.need();
            assert_eq!(open_after(10 * IDLE_CHECK).await, 1, "one long wait");
            drop(waiter);
            for _ in 0..10 {
                wakeups.need();
                assert_eq!(open_after(IDLE_CHECK / 2).await, 1, "short waits");
            }
            assert_eq!(open_after(2 * IDLE_CHECK).await, 0);
        }
    }

    #[tokio::test]
    async fn each_lock_manager_of_a_shared_store_subscribes() {
        let wakeups = Wakeups::default();
        let subscriptions = Cell::new(0);
        let subscribe = || {
            subscriptions.set(subscriptions.get() + 1);
            pending()
        };
        let mut tasks = [(); 2].map(|()| Box::pin(wakeups.keep(subscribe)));
        for _ in 0..2 {
            for task in &mut tasks {
                assert!(task.now_or_never().is_none());
            }
            wakeups.need();
        }
        assert_eq!(subscriptions.get(), 2);
    }
}
