//! A local record of the callers that are waiting through one `StoreBackend`.
//!
//! The store decides who acquires a lock, but doesn't expose its queue. However, a `Backend` has to
//! report which waiter is first, and notify that waiter after a release. This FIFO list exists only
//! for those two purposes.

use tokio::sync::broadcast;

use super::backend::{Entry, FORGET, Listener, PATIENCE, split};
use crate::base::clock::Time;
use crate::base::sync::Mutex;

/// The waiters of all keys, in the order of their arrival.
pub(super) struct Waiters {
    queue: Mutex<Vec<Waiter>>,
    wakeups: broadcast::Sender<Waiter>,
}

#[derive(Clone)]
struct Waiter {
    key: String,
    value: String,
    /// The name of the waiter's lock manager. See `Entry::waiter`.
    manager: Option<String>,
    /// The time of the waiter's last poll.
    seen: Time,
}

impl Waiters {
    /// Adds a caller to the queue, or refreshes its existing entry. Returns whether the caller is
    /// first in line.
    pub(super) fn join(&self, entry: &Entry<'_>) -> bool {
        let mut queue = self.queue.lock();
        let seen = Time::now();
        queue.retain(|waiter| seen.saturating_since(waiter.seen) < FORGET);
        if let Some(waiter) = queue.iter_mut().find(|waiter| waiter.is(entry)) {
            waiter.seen = seen;
        } else {
            queue.push(Waiter {
                key: entry.key.to_owned(),
                value: entry.value.to_owned(),
                manager: entry.waiter.map(str::to_owned),
                seen,
            });
        }
        first(&queue, entry.key).is_some_and(|waiter| waiter.is(entry))
    }

    /// Removes a caller, and returns whether it was waiting.
    pub(super) fn leave(&self, entry: &Entry<'_>) -> bool {
        self.queue
            .lock()
            .extract_if(.., |waiter| waiter.is(entry))
            .count()
            > 0
    }

    /// Notifies the first live waiter for `key`.
    pub(super) fn wake_first(&self, key: &str) {
        let first = first(&self.queue.lock(), key).cloned();
        if let Some(first) = first {
            let _ = self.wakeups.send(first);
        }
    }

    /// Forwards the wakeups for the waiters of `manager` to `listener`.
    pub(super) async fn listen(&self, manager: &str, listener: &dyn Listener) -> ! {
        let mut wakeups = self.wakeups.subscribe();
        loop {
            // Make all waiters poll by calling `connected`. This is repeated whenever `recv` fails,
            // because a failure means that some wakeups were dropped.
            listener.connected();
            while let Ok(waiter) = wakeups.recv().await {
                if waiter.manager.as_deref() == Some(manager) {
                    listener.handed_over(split(&waiter.value).0);
                }
            }
        }
    }
}

impl Default for Waiters {
    fn default() -> Waiters {
        Waiters {
            queue: Mutex::default(),
            wakeups: broadcast::Sender::new(256),
        }
    }
}

impl Waiter {
    fn is(&self, entry: &Entry<'_>) -> bool {
        self.key == entry.key && self.value == entry.value
    }
}

/// Returns the first waiter for `key` that has polled within `PATIENCE`.
fn first<'a>(queue: &'a [Waiter], key: &str) -> Option<&'a Waiter> {
    queue
        .iter()
        .find(|waiter| waiter.key == key && waiter.seen.age() <= PATIENCE)
}
