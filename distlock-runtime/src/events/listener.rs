//! The public event types, and the thread that delivers events to the application's listener.
//!
//! Events are sent through a bounded channel. If the channel is full, events are dropped and
//! counted, so that a slow listener never delays a lock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::time::Duration;
use std::{io, thread};

use tracing::warn;

use super::contained;
use crate::{FencingToken, LostReason, Mode};

/// An event that describes something that happened to a lock.
///
/// See [`LockManagerBuilder::listener`](crate::LockManagerBuilder::listener) for an example of how
/// to receive these events.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LockEvent {
    /// The key of the lock.
    pub key: String,
    /// The annotated function, including its module path, or `None` if the call doesn't use the
    /// attribute.
    pub function: Option<&'static str>,
    /// The mode of the lock, or `None` if the lock is a semaphore.
    ///
    /// Writers are also reported as [`Mode::Exclusive`].
    pub mode: Option<Mode>,
    /// The number of calls that may hold the lock at the same time, or `None` if the lock isn't a
    /// semaphore.
    pub permits: Option<u32>,
    /// The lock token, which identifies the lock's holder in the store and the logs. It isn't a
    /// call ID, because calls that hand the lock over within one process share a token.
    pub token: String,
    /// The number of attempts so far, including the current one.
    pub attempt: u64,
    /// The kind of event, with its details.
    pub kind: LockEventKind,
    /// The number of events that were dropped before this one because the listener was too slow.
    pub missed: u64,
}

/// The kinds of event that can happen to a lock.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum LockEventKind {
    /// A call acquired its lock.
    #[non_exhaustive]
    Acquired {
        /// How long the call took to acquire the lock.
        waited: Duration,
        /// The fencing token, if the call requested one.
        fencing_token: Option<FencingToken>,
    },
    /// An attempt failed because another caller holds the lock.
    #[non_exhaustive]
    Refused {
        /// The name of the holder.
        holder: String,
        /// The time until the holder's lease expires, unless it is renewed.
        remaining: Duration,
    },
    /// An attempt failed for a reason other than a busy lock, such as the store not replying in
    /// time.
    #[non_exhaustive]
    Failed {
        /// The store's error message.
        error: String,
    },
    /// A call gave up without running its function.
    #[non_exhaustive]
    GaveUp {
        /// The error that the call returns.
        error: String,
        /// A one-word label for the kind of error, such as `busy`, `store` or `shutting_down`.
        reason: &'static str,
        /// How long the call spent trying to acquire the lock.
        waited: Duration,
    },
    /// A call was dropped before it acquired its lock.
    #[non_exhaustive]
    Cancelled {
        /// How long the call spent trying to acquire the lock.
        waited: Duration,
    },
    /// A call inside a locked function reused the outer call's lock.
    Nested,
    /// An idempotent call returned a saved result instead of running its function.
    #[non_exhaustive]
    Replayed {
        /// How long the call took to receive the result.
        waited: Duration,
    },
    /// The lease was extended.
    #[non_exhaustive]
    Renewed {
        /// How late the renewal was.
        late: Duration,
    },
    /// A renewal failed. distlock keeps retrying until the lease expires.
    #[non_exhaustive]
    RenewalFailed {
        /// The store's error message.
        error: String,
        /// The time until the lease expires.
        remaining: Duration,
    },
    /// The lock was lost.
    #[non_exhaustive]
    Lost {
        /// The reason why the lock was lost.
        reason: LostReason,
        /// How long the lock was held.
        held_for: Duration,
    },
    /// The call finished, or its guard was dropped. distlock may still be releasing the lock.
    #[non_exhaustive]
    Ended {
        /// How long the lock was held.
        held_for: Duration,
    },
    /// A release failed. distlock retries it in the background.
    #[non_exhaustive]
    ReleaseFailed {
        /// The store's error message.
        error: String,
    },
    /// distlock finished releasing, in the background, a lock that a call may have left behind.
    #[non_exhaustive]
    Reclaimed {
        /// Whether there was actually a lock to release.
        freed: bool,
    },
    /// distlock couldn't release a lock, so the lock stays held until its `ttl` has passed.
    LeftToExpire,
    /// An idempotent call was dropped while its function was running.
    ///
    /// The next call may repeat the work. See [`OnDrop`](crate::OnDrop).
    #[non_exhaustive]
    Dropped {},
    /// A call with `at_most_once` left its key in doubt, or found that the key was already in
    /// doubt.
    #[non_exhaustive]
    InDoubt {
        /// What happened, as one of these values:
        ///
        /// - `left`: the call left the key in doubt.
        /// - `refused`: the call was rejected.
        /// - `settling`: the call found that `settle` hadn't passed yet.
        /// - `recovered`: the call recovered a result.
        /// - `failed`: the call failed in `recover`.
        /// - `reran`: the call ran its function again.
        /// - `not_done`: `LockManager::recover` found nothing.
        outcome: &'static str,
    },
    /// An idempotent call's function succeeded, but later calls won't receive its result.
    #[non_exhaustive]
    NotSaved {
        /// Why the result wasn't saved, and what will happen to later calls instead.
        reason: String,
    },
}

/// The capacity of the channel to the listener's thread.
const MAX_QUEUED_EVENTS: usize = 4_096;

/// The application's listener.
pub(crate) type Callback = Box<dyn Fn(&LockEvent) + Send>;

/// The sending end of the event channel. When it is dropped, the listener's thread delivers the
/// remaining events and exits.
pub(crate) struct Listener {
    events: SyncSender<LockEvent>,
    /// The number of events dropped since the last one that was queued.
    missed: AtomicU64,
}

impl Listener {
    pub(crate) fn start(callback: Callback) -> io::Result<Listener> {
        let (events, receiver) = sync_channel(MAX_QUEUED_EVENTS);
        thread::Builder::new()
            .name("distlock-listener".to_owned())
            .spawn(move || listen(&callback, &receiver))?;
        Ok(Listener {
            events,
            missed: AtomicU64::new(0),
        })
    }

    /// Queues an event without blocking. If the channel is full, drops the event and counts it.
    pub(super) fn send(&self, event: LockEvent) {
        let missed = self.missed.swap(0, Ordering::Relaxed);
        // If the channel is full, restore the `missed` count and add this event to it. When several
        // events are dropped in a row, warn only about the first.
        if let Err(TrySendError::Full(_)) = self.events.try_send(LockEvent { missed, ..event })
            && self.missed.fetch_add(missed + 1, Ordering::Relaxed) == 0
            && missed == 0
        {
            warn!(
                target: "distlock",
                "the event listener is too slow, so some events are being dropped"
            );
        }
    }
}

/// How long the listener's thread sleeps when the channel is empty. Events that arrive during this
/// time don't have to wake the thread. Waking it for every event would increase the cost of a lock
/// by up to a sixth.
const BATCH_DELAY: Duration = Duration::from_millis(2);

/// Delivers events until the sender is dropped. Only the first panic of `callback` is logged.
fn listen(callback: &Callback, receiver: &Receiver<LockEvent>) {
    let mut panicked = false;
    let mut next = receiver.recv();
    while let Ok(event) = next {
        if let Err(panic) = contained(|| callback(&event))
            && !panicked
        {
            panicked = true;
            warn!(
                target: "distlock",
                panic,
                "the event listener panicked; it will still receive later events"
            );
        }

        next = receiver.try_recv().or_else(|_| {
            thread::sleep(BATCH_DELAY);
            receiver.recv()
        });
    }
}
