//! The public event types, and the thread that delivers events to the application's listener.
//!
//! Events go through a bounded channel. If that is full, they are dropped and counted, so a slow
//! listener never delays a lock.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::time::Duration;
use std::{io, thread};

use tracing::warn;

use super::contained;
use crate::{FencingToken, LostReason, Mode};

/// Describes something that happened to a lock.
/// [`LockManagerBuilder::listener`](crate::LockManagerBuilder::listener) gets these events, and has
/// an example.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct LockEvent {
    /// The key of the lock.
    pub key: String,
    /// The annotated function, with its module. `None` for calls without the attribute.
    pub function: Option<&'static str>,
    /// The mode of the lock. This is [`Mode::Exclusive`] for writers, too. `None` for a lock
    /// with permits.
    pub mode: Option<Mode>,
    /// How many calls may hold the lock at the same time. `None` for a lock without permits.
    pub permits: Option<u32>,
    /// The token of this acquisition. The log shows the same one.
    pub token: String,
    /// How many attempts there have been, including the current one.
    pub attempt: u64,
    /// The kind of event, with its details.
    pub kind: LockEventKind,
    /// How many events before this one were left out, because the listener was too slow.
    pub missed: u64,
}

/// Tells what happened to a lock.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum LockEventKind {
    /// A call got its lock.
    #[non_exhaustive]
    Acquired {
        /// The time from the call to the lock.
        waited: Duration,
        /// The fencing token, if the call asked for one.
        fencing_token: Option<FencingToken>,
    },
    /// An attempt failed because somebody else holds the lock.
    #[non_exhaustive]
    Refused {
        /// The name of the holder.
        holder: String,
        /// The time until the holder's lease ends, unless it is renewed.
        remaining: Duration,
    },
    /// An attempt failed for another reason, for example because the store didn't answer in time.
    #[non_exhaustive]
    Failed {
        /// The text of the store's error.
        error: String,
    },
    /// A call gave up. Its function doesn't run.
    #[non_exhaustive]
    GaveUp {
        /// The error that the call returns.
        error: String,
        /// The kind of error in one word, for example `busy`, `store` or `shutting_down`.
        reason: &'static str,
        /// How long the call had tried.
        waited: Duration,
    },
    /// A call was dropped before it got its lock.
    #[non_exhaustive]
    Cancelled {
        /// How long the call had tried.
        waited: Duration,
    },
    /// A call inside a locked function reuses the lock of the outer call.
    Nested,
    /// An idempotent call was answered by a saved result. Its function doesn't run.
    #[non_exhaustive]
    Replayed {
        /// The time from the call to the result.
        waited: Duration,
    },
    /// The lease was extended.
    #[non_exhaustive]
    Renewed {
        /// How late the renewal was.
        late: Duration,
    },
    /// A renewal failed. distlock tries again until the lease ends.
    #[non_exhaustive]
    RenewalFailed {
        /// The text of the store's error.
        error: String,
        /// The time until the lease ends.
        remaining: Duration,
    },
    /// The lock was lost.
    #[non_exhaustive]
    Lost {
        /// How the lock was lost.
        reason: LostReason,
        /// How long the lock was held.
        held_for: Duration,
    },
    /// The call is over, or its guard was dropped. distlock may still be freeing the lock.
    #[non_exhaustive]
    Ended {
        /// How long the lock was held.
        held_for: Duration,
    },
    /// A release failed. distlock tries again in the background.
    #[non_exhaustive]
    ReleaseFailed {
        /// The text of the store's error.
        error: String,
    },
    /// distlock freed in the background what a call had left behind, or might have left behind.
    #[non_exhaustive]
    Reclaimed {
        /// Whether there was something to free.
        freed: bool,
    },
    /// distlock couldn't free a lock. It stays until its `ttl` is over.
    LeftToExpire,
    /// An idempotent call was dropped while its function ran. The next call may repeat the work:
    /// see [`OnDrop`](crate::OnDrop).
    #[non_exhaustive]
    Dropped {},
    /// A call with `at_most_once` has left its key in doubt, or has found it so.
    #[non_exhaustive]
    InDoubt {
        /// The outcome: the call `left` the doubt, was `refused`, found it still `settling`,
        /// `recovered` a result, `failed` in `recover`, or `reran` its function. `not_done`
        /// means that `LockManager::recover` has found nothing.
        outcome: &'static str,
    },
    /// The function of an idempotent call has succeeded, but later calls won't get its result.
    #[non_exhaustive]
    NotSaved {
        /// The reason, and what later calls get instead.
        reason: String,
    },
}

/// The capacity of the channel to the listener's thread.
const MAX_QUEUED_EVENTS: usize = 4_096;

/// The application's listener.
pub(crate) type Callback = Box<dyn Fn(&LockEvent) + Send>;

/// The sending end of the channel. The listener's thread drains the channel and ends once this is
/// dropped.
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
        // If the channel is full, put the count back. Warn only of the first dropped event in a
        // row.
        if let Err(TrySendError::Full(_)) = self.events.try_send(LockEvent { missed, ..event })
            && self.missed.fetch_add(missed + 1, Ordering::Relaxed) == 0
            && missed == 0
        {
            warn!(target: "distlock", "the listener is too slow, so some events are left out");
        }
    }
}

/// The sleep of the listener's thread when the channel is empty. Events that arrive meanwhile don't
/// have to wake the thread. Waking it for each event would add up to a sixth to the cost of a lock.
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
                "the listener panicked; it gets the next event all the same"
            );
        }

        next = receiver.try_recv().or_else(|_| {
            thread::sleep(BATCH_DELAY);
            receiver.recv()
        });
    }
}
