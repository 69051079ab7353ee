//! The callers that wait through one backend. The store decides who gets a lock, but doesn't show
//! its queue.

use tokio::sync::broadcast;

use super::backend::{Entry, FORGET, Listener, PATIENCE, split};
use crate::clock::Time;
use crate::sync::Mutex;

pub(super) struct Waiters {
    queue: Mutex<Vec<Waiter>>,
    wakeups: broadcast::Sender<Waiter>,
}

#[derive(Clone)]
struct Waiter {
    key: String,
    value: String,
    manager: Option<String>,
    seen: Time,
}

impl Waiters {
    /// Adds a caller, or keeps its place. Returns whether it is the first.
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

    pub(super) fn wake_first(&self, key: &str) {
        let first = first(&self.queue.lock(), key).cloned();
        if let Some(first) = first {
            let _ = self.wakeups.send(first);
        }
    }

    pub(super) async fn listen(&self, manager: &str, listener: &dyn Listener) -> ! {
        let mut wakeups = self.wakeups.subscribe();
        loop {
            // This also tells a listener that lags behind to ask for all its locks.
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

fn first<'a>(queue: &'a [Waiter], key: &str) -> Option<&'a Waiter> {
    queue
        .iter()
        .find(|waiter| waiter.key == key && waiter.seen.age() <= PATIENCE)
}
