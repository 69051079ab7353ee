use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use tokio::runtime::{self, Handle};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use super::StoreWait;
use crate::FencingToken;
use crate::clock::Time;
use crate::key::Key;
use crate::lease::{Lease, Parked, Progress, WeakLease};
use crate::store::{LockMode, Refusal, StoreError};
use crate::sync::Mutex;

/// For how long the caller at the front may do nothing. After that, nobody polls it, and the others
/// pass it by.
pub(crate) const MAX_SILENCE: Duration = Duration::from_secs(1);

/// How many callers that share a lock may be at the front together.
const PERMITS: u32 = 64;

/// How often a lock is handed over within a process before other processes get a chance. Each time
/// takes one number of those between two fencing tokens.
const MAX_HAND_OVERS: u64 = FencingToken::STEP - 1;

/// For how long a lock is handed over within a process while others may wait.
const MAX_HAND_OVER_TIME: Duration = Duration::from_millis(250);

/// The queues of this process: one for each key that callers wait for.
///
/// Each Tokio runtime has its own. If one is blocked, the callers of the others go on.
#[derive(Default)]
pub(crate) struct LocalQueues {
    by_id: Mutex<HashMap<QueueId, Weak<LocalQueue>>>,
}

type QueueId = (Option<runtime::Id>, Key);

/// The callers of this process that wait for one key.
pub(crate) struct LocalQueue {
    queues: Arc<LocalQueues>,
    id: QueueId,
    /// The room at the front. A caller that wants the lock for itself takes all of it.
    front: Arc<Semaphore>,
    hand_over: Mutex<Option<HandOver>>,
    /// The last result of an idempotent call, once a caller waits for one. The callers get it that
    /// wait at that moment.
    result: OnceLock<watch::Sender<Arc<str>>>,
    /// Held by the caller that polls the store for a result.
    pub(crate) result_poller: tokio::sync::Mutex<()>,
    waiting: AtomicUsize,
    /// By when the caller at the front does something, in nanoseconds on the monotonic clock.
    due: AtomicU64,
    /// The lease of the last holder of this queue. It stays while others are refused.
    held: Mutex<Option<WeakLease>>,
    last_reply: Mutex<LastReply>,
}

/// What the caller at the front leaves to the next one.
pub(crate) enum HandOver {
    Lock(PassedLock),
    /// A place in the store's queue, which is given up if nobody takes it in time.
    StoreWait(StoreWait, Parked),
}

/// A lock that goes from caller to caller within a process.
pub(crate) struct PassedLock {
    pub(crate) parked: Parked,
    pub(crate) progress: Progress,
    pub(crate) mode: LockMode,
    pub(crate) ttl: Duration,
    /// The fencing token of the next caller, if the store has given any.
    pub(crate) fencing_token: Option<FencingToken>,
    pub(crate) hand_overs: HandOvers,
}

/// How often, and until when, a lock may still be handed over.
#[derive(Clone, Copy)]
pub(crate) struct HandOvers {
    until: Time,
    left: u64,
}

/// Who has the lock, as far as the callers in the queue know.
#[derive(Default)]
enum LastReply {
    #[default]
    None,
    Ours(WeakLease),
    Refused {
        refusal: Refusal,
        until: Time,
    },
    Failed(String),
}

impl LocalQueues {
    pub(crate) fn len(&self) -> usize {
        self.by_id.lock().len()
    }

    /// Joins the queue for `key`, at its end.
    pub(crate) fn join(self: &Arc<Self>, key: &Key) -> LocalWaiter {
        let id = (
            Handle::try_current().ok().map(|runtime| runtime.id()),
            key.clone(),
        );
        let mut queues = self.by_id.lock();
        let known = queues.entry(id.clone()).or_default();
        let queue = known.upgrade().unwrap_or_else(|| {
            let queue = Arc::new(LocalQueue::new(self.clone(), id));
            *known = Arc::downgrade(&queue);
            queue
        });
        drop(queues);
        queue.waiting.fetch_add(1, Ordering::Relaxed);
        LocalWaiter { queue }
    }
}

impl LocalQueue {
    fn new(queues: Arc<LocalQueues>, id: QueueId) -> LocalQueue {
        LocalQueue {
            queues,
            id,
            front: Arc::new(Semaphore::new(PERMITS as usize)),
            hand_over: Mutex::default(),
            result: OnceLock::new(),
            result_poller: tokio::sync::Mutex::default(),
            waiting: AtomicUsize::new(0),
            due: AtomicU64::new(u64::MAX),
            held: Mutex::default(),
            last_reply: Mutex::default(),
        }
    }

    /// Wakes all waiters, so that they form a new queue. Callers that nobody polls stay behind.
    pub(crate) fn abandon(&self) {
        self.unregister();
        self.front.close();
    }

    /// Keeps later callers from joining this queue.
    fn unregister(&self) {
        let mut queues = self.queues.by_id.lock();
        // Somebody may have begun a new one.
        if let Some(new) = queues
            .remove(&self.id)
            .filter(|known| !std::ptr::eq(known.as_ptr(), self))
        {
            queues.insert(self.id.clone(), new);
        }
    }

    /// Gives the result of an idempotent call to all that wait here for one.
    pub(crate) fn publish(&self, result: Arc<str>) {
        if let Some(waiting) = self.result.get() {
            waiting.send_replace(result);
        }
    }

    /// Waits for the next result that is published.
    pub(crate) async fn next_result(&self) -> Arc<str> {
        let mut result = self.result.get_or_init(watch::Sender::default).subscribe();
        // This can't fail, because the queue has the sender.
        let _ = result.changed().await;
        result.borrow().clone()
    }

    /// How many callers wait behind the front.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.load(Ordering::Relaxed)
    }

    /// The caller at the front will do something within this time.
    pub(crate) fn expect_within(&self, time: Duration) {
        self.due
            .store(Time::after(time).as_nanos(), Ordering::Relaxed);
    }

    /// Whether the caller at the front hasn't done in time what it had to.
    pub(crate) fn is_stuck(&self) -> bool {
        let due = self.due.load(Ordering::Relaxed);
        if due < u64::MAX {
            return Time::now().as_nanos() > due;
        }
        // A guard may be kept although its lock is lost.
        let held = self.held.lock();
        held.as_ref()
            .and_then(WeakLease::upgrade)
            .is_some_and(|lease| lease.lost_for() > MAX_SILENCE)
    }

    /// The caller at the front holds the lock now. Its function may take its time.
    pub(crate) fn held_by(&self, lease: &Lease) {
        *self.held.lock() = Some(lease.downgrade());
        *self.last_reply.lock() = LastReply::Ours(lease.downgrade());
        self.due.store(u64::MAX, Ordering::Relaxed);
    }

    /// Whether no caller has asked the store since this queue began.
    pub(crate) fn is_new(&self) -> bool {
        matches!(&*self.last_reply.lock(), LastReply::None)
    }

    /// Whether the last holder was of this process, as far as is known.
    pub(crate) fn was_ours(&self) -> bool {
        matches!(&*self.last_reply.lock(), LastReply::Ours(_))
    }

    pub(crate) fn refused(&self, refusal: &Refusal) {
        let until = Time::after(refusal.remaining);
        *self.last_reply.lock() = LastReply::Refused {
            refusal: refusal.clone(),
            until,
        };
    }

    pub(crate) fn failed(&self, error: &StoreError) {
        *self.last_reply.lock() = LastReply::Failed(error.to_string());
    }

    /// Why a caller that waits here doesn't get the lock. Nothing if no caller has asked yet.
    pub(crate) fn refusal(&self, owner: &str) -> Option<Result<Refusal, StoreError>> {
        Some(Ok(match &*self.last_reply.lock() {
            LastReply::None => return None,
            LastReply::Failed(text) => return Some(Err(StoreError::transient(text.clone()))),
            LastReply::Refused { refusal, until } => Refusal {
                remaining: until.remaining(),
                ..refusal.clone()
            },
            LastReply::Ours(lease) => {
                let remaining = lease
                    .upgrade()
                    .map(|lease| lease.remaining())
                    .unwrap_or_default();
                Refusal::by(owner, remaining)
            }
        }))
    }
}

impl Drop for LocalQueue {
    fn drop(&mut self) {
        self.unregister();
    }
}

/// How much of the front a caller takes.
fn weight(mode: LockMode) -> u32 {
    match mode {
        LockMode::Exclusive => PERMITS,
        LockMode::Read => 1,
        LockMode::Permits(permits) => (PERMITS / permits.max(1)).max(1),
    }
}

/// A caller's place in the queue. If it's dropped, the place is given up.
pub(crate) struct LocalWaiter {
    pub(crate) queue: Arc<LocalQueue>,
}

impl LocalWaiter {
    /// Goes to the front, if there is room and nobody waits for it.
    pub(crate) fn front_at_once(self, mode: LockMode) -> Result<Front, LocalWaiter> {
        match self
            .queue
            .front
            .clone()
            .try_acquire_many_owned(weight(mode))
        {
            Ok(permit) => Ok(self.at_front(permit)),
            Err(_) => Err(self),
        }
    }

    /// Waits until the caller is at the front. Callers that share the lock are there together.
    /// Returns `None` if the queue is abandoned.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the place is given up.
    pub(crate) async fn front(self, mode: LockMode) -> Option<Front> {
        let permit = self
            .queue
            .front
            .clone()
            .acquire_many_owned(weight(mode))
            .await
            .ok()?;
        Some(self.at_front(permit))
    }

    fn at_front(self, permit: OwnedSemaphorePermit) -> Front {
        self.queue.expect_within(MAX_SILENCE);
        Front {
            permit,
            queue: self.queue.clone(),
        }
    }
}

impl Drop for LocalWaiter {
    fn drop(&mut self) {
        self.queue.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The front of the queue. The next caller gets it when this is dropped.
pub(crate) struct Front {
    permit: OwnedSemaphorePermit,
    pub(crate) queue: Arc<LocalQueue>,
}

impl Front {
    /// What the caller before has left.
    pub(crate) fn take(&self) -> Option<HandOver> {
        self.queue.hand_over.lock().take()
    }

    /// Leaves a place in the store's queue to the next caller, if that can come to the front at
    /// once. Otherwise, the place is given up.
    pub(crate) fn leave_place(self, place: StoreWait) {
        let is_alone = self.permit.num_permits() == PERMITS as usize;
        if is_alone
            && self.queue.waiting() > 0
            && let Some(parked) = place.park()
        {
            self.leave(HandOver::StoreWait(place, parked));
        }
    }

    /// Leaves something to the next caller. If there is none, the queue ends, and gives it back.
    pub(crate) fn leave(self, hand_over: HandOver) {
        let earlier = self.queue.hand_over.lock().replace(hand_over);
        // Not under the lock: dropping it has more to do.
        drop(earlier);
    }
}

impl Drop for Front {
    fn drop(&mut self) {
        // The next caller has to take it.
        self.queue.expect_within(MAX_SILENCE);
    }
}

impl HandOvers {
    /// Those that follow on a grant. While others wait in other processes, only callers that are
    /// there already get the lock.
    pub(crate) fn new(contended: bool, waiting: usize) -> HandOvers {
        let waiting = u64::try_from(waiting).unwrap_or(u64::MAX);
        let left = if contended {
            waiting.min(MAX_HAND_OVERS)
        } else {
            MAX_HAND_OVERS
        };
        HandOvers {
            until: Time::after(MAX_HAND_OVER_TIME),
            left,
        }
    }

    /// Those of the next caller. Nothing if the lock has to go back to the store.
    pub(crate) fn next(self) -> Option<HandOvers> {
        let left = self.left.checked_sub(1)?;
        (Time::now() < self.until).then_some(HandOvers { left, ..self })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise, callers that come later would overtake those in the new one.
    #[test]
    fn a_queue_that_ends_late_leaves_the_new_one_where_it_is() {
        let (queues, key) = (
            Arc::new(LocalQueues::default()),
            Key::new("order:1".to_owned()).unwrap(),
        );
        let old = LocalQueue::new(queues.clone(), (None, key.clone()));
        let waiter = queues.join(&key);
        drop(old);
        assert!(Arc::ptr_eq(&waiter.queue, &queues.join(&key).queue));
    }
}
