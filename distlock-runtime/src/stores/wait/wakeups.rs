//! Wakes waiting callers when a server notifies them. They then ask for the lock.
//!
//! A caller that misses a message finds out when it asks again.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tracing::{debug, warn};

use super::pace::BATCH_THRESHOLD;
use crate::store::StoreError;
use crate::sync::Mutex;

/// The pause after a subscription has failed.
const PAUSE: Duration = Duration::from_millis(500);

/// The pause if the subscription will fail until somebody fixes something.
const LONG_PAUSE: Duration = Duration::from_secs(10);

/// The callers of a store that wait.
#[derive(Default)]
pub(crate) struct Wakeups {
    by_token: Mutex<HashMap<String, Arc<Notify>>>,
    /// Whether a caller has waited since the store was made. Before that, nobody needs a
    /// subscription.
    needed: AtomicBool,
    begin: Notify,
    /// Whether no message will come, so that the first caller in a queue has to ask often.
    never_come: AtomicBool,
    /// Whether the last subscription failed. An outage is worth one warning.
    failed: AtomicBool,
}

impl Wakeups {
    /// Registers a caller, until the result is dropped.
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

    /// Has somebody subscribe, from now on.
    pub(crate) fn need(&self) {
        if !self.needed.load(Ordering::Relaxed) && !self.needed.swap(true, Ordering::Relaxed) {
            self.begin.notify_one();
        }
    }

    /// Subscribes again and again, from the first caller that waits.
    pub(crate) async fn keep<F: Future<Output = StoreError>>(&self, subscribe: impl Fn() -> F) {
        if !self.needed.load(Ordering::Relaxed) {
            self.begin.notified().await;
        }
        loop {
            let error = subscribe().await;
            if self.failed.swap(true, Ordering::Relaxed) {
                debug!(target: "distlock", %error, "still can't subscribe to notifications");
            } else {
                warn!(
                    target: "distlock", %error,
                    "can't subscribe to notifications, so waiting callers poll: slower, but still \
                     safe"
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

    /// The server can't notify anybody.
    pub(crate) fn never_come(&self) {
        self.never_come.store(true, Ordering::Relaxed);
    }

    pub(crate) fn may_come(&self) -> bool {
        !self.never_come.load(Ordering::Relaxed) && !self.failed.load(Ordering::Relaxed)
    }

    /// How many callers wait.
    pub(crate) fn len(&self) -> usize {
        self.by_token.lock().len()
    }

    /// A subscription begins. Callers may have missed a message before it. If they are many, their
    /// next heartbeat finds that out.
    pub(crate) fn subscribed(&self) {
        self.failed.store(false, Ordering::Relaxed);
        self.wake_up_to(BATCH_THRESHOLD);
    }

    pub(crate) fn wake_up_to(&self, count: usize) {
        for notify in self.by_token.lock().values().take(count) {
            notify.notify_one();
        }
    }

    /// Wakes the caller that a lock was handed over to.
    pub(crate) fn wake(&self, token: &str) {
        if let Some(notify) = self.by_token.lock().get(token) {
            notify.notify_one();
        }
    }
}

/// A caller that wants to be woken.
pub(crate) struct Wakeup<'a> {
    wakeups: &'a Wakeups,
    token: String,
    notify: Arc<Notify>,
}

impl Wakeup<'_> {
    /// Returns if there was a message since the last time.
    pub(crate) async fn woken(&self) {
        self.notify.notified().await;
    }
}

impl Drop for Wakeup<'_> {
    fn drop(&mut self) {
        let mut by_token = self.wakeups.by_token.lock();
        // The next caller of this process may have taken over the token, and wait already.
        if by_token
            .get(&self.token)
            .is_some_and(|notify| Arc::ptr_eq(notify, &self.notify))
        {
            by_token.remove(&self.token);
        }
    }
}
