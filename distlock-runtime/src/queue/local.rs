//! A FIFO semaphore for the local callers that are waiting for one key, with lock hand-over.
//!
//! # Data
//!
//! A [`LocalQueue`] consists of a fair Tokio semaphore with [`PERMITS`] permits and a slot for one
//! [`HandOver`]. A caller joins as a [`LocalWaiter`]. Once it has acquired its permits, it is *at
//! the front* and owns a [`Front`]. An exclusive caller takes all the permits. Callers that want a
//! shared lock take fewer (see [`weight`]), so several of them can be at the front together.
//!
//! The registry, [`LocalQueues`], holds only weak references, so a queue lives as long as its
//! callers.
//!
//! # Steps
//!
//! 1. A caller joins the queue and waits for its permits.
//! 2. At the front, it takes its predecessor's hand-over if there is one. Otherwise it requests the
//!    lock from the store. It records each reply, so that a waiter that times out can report who
//!    holds the lock.
//! 3. The holder of an exclusive lock stays at the front while its function runs. The holder of a
//!    shared lock leaves immediately, because the next caller needs its own share.
//! 4. When the caller leaves, it may put its lock into the slot. If it gave up waiting, it may put
//!    its place in the store's queue there instead. Its permits then go to the next waiter.
//!
//! # Invariants
//!
//! - Only the store decides who holds a lock, not the queue. A lock keeps its token and lease
//!   deadline when it is handed over. Having two queues for one key therefore affects fairness, but
//!   not mutual exclusion.
//! - Only a caller that holds all the permits fills the slot, and it does so before returning them.
//!   This ensures that its successor always finds the hand-over.
//! - Whatever is in the slot has only been offered, and the watchdog releases it after one second.
//!   This stops a successor that is never polled from keeping the lock.
//! - [`HandOvers`] limits both the length and the duration of a chain of hand-overs. This prevents
//!   other processes from starving, and keeps the fencing tokens below the next one that the store
//!   will issue.
//!
//! # Callers that nobody polls
//!
//! A future that is neither polled nor dropped never returns its permits. To make this detectable,
//! the caller at the front announces a deadline for its next action
//! ([`LocalQueue::expect_within`]). If that caller misses the deadline, a waiter closes the
//! semaphore ([`LocalQueue::abandon`]), and all the waiters that are still being polled join a new
//! queue.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use tokio::runtime::{self, Handle};
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

use super::{StoreWait, Upcoming};
use crate::FencingToken;
use crate::base::clock::Time;
use crate::base::sync::Mutex;
use crate::base::turns::Turns;
use crate::lease::{Lease, TokenGuard, WeakLease};
use crate::store::{LockMode, Refusal, StoreError};
use crate::types::key::Key;

/// How long the caller at the front may be inactive before the waiters assume that it is no longer
/// being polled, and move to a new queue.
pub(crate) const MAX_SILENCE: Duration = Duration::from_secs(1);

/// The number of permits in a queue's semaphore, and therefore the number of readers that can be at
/// the front together.
const PERMITS: u32 = 64;

/// The maximum number of consecutive hand-overs. Each hand-over increments the fencing token, which
/// must stay below the next token that the store will issue.
const MAX_HAND_OVERS: u64 = FencingToken::STEP - 1;

/// How long hand-overs may continue after the store grants a lock. The lock must then be released
/// in the store, where other processes may be waiting.
const MAX_HAND_OVER_TIME: Duration = Duration::from_millis(250);

/// The registry of a lock manager's queues, with one queue for each key that callers are waiting
/// for.
///
/// Each Tokio runtime has its own queues, so a blocked runtime can't delay callers on another.
#[derive(Default)]
pub(crate) struct LocalQueues {
    by_id: Mutex<HashMap<QueueId, Weak<LocalQueue>>>,
}

type QueueId = (Option<runtime::Id>, Arc<str>);

/// A queue of callers that are waiting for the same key.
pub(crate) struct LocalQueue {
    /// The registry, from which this queue removes itself.
    queues: Arc<LocalQueues>,
    id: QueueId,
    /// The semaphore whose permits admit a caller to the front. Closed if the queue is abandoned.
    front: Arc<Semaphore>,
    /// The slot for the hand-over from the previous caller at the front to its successor.
    hand_over: Mutex<Option<HandOver>>,
    /// Broadcasts the result of an idempotent call to the current waiters. It is created when a
    /// caller first waits for a result. Unlike a `watch` channel, it wakes them in a fixed order.
    result: OnceLock<Box<(Mutex<Arc<str>>, Notify)>>,
    /// Held by the caller that polls the store for a result.
    pub(crate) result_poller: Turns,
    /// The number of [`LocalWaiter`]s.
    waiting: AtomicUsize,
    /// The [`Time`] by which the caller at the front will next act, in nanoseconds. This is
    /// `u64::MAX` until a caller reaches the front, and while that caller holds the lock.
    due: AtomicU64,
    /// The lease of the last caller in this queue to hold the lock. It is stored separately from
    /// `last_reply`, which a later refusal overwrites.
    held: Mutex<Option<WeakLease>>,
    last_reply: Mutex<LastReply>,
    /// Whether a reader or a permit holder has joined.
    is_shared: AtomicBool,
    /// The waiters that also have other keys. It is created when the first of them arrives.
    upcoming: OnceLock<Arc<Upcoming>>,
}

/// What the caller at the front passes to its successor: a lock, or a place in the store's queue.
pub(crate) enum HandOver {
    /// A held lock, with the ended lease of its previous call.
    Lock(TokenGuard, Lease, HandOvers),
    StoreWait(StoreWait),
}

/// Limits how many more times, and until when, a lock can be handed over.
#[derive(Clone, Copy)]
pub(crate) struct HandOvers {
    pub(super) until: Time,
    left: u64,
}

/// The latest state of the lock, as reported by the caller at the front.
#[derive(Default)]
enum LastReply {
    /// No caller has received a reply yet.
    #[default]
    None,
    /// A caller in this queue acquired the lock.
    Ours(WeakLease),
    /// A caller in this queue acquired a share of the lock at this time. The reply before that only
    /// applies to the callers that were already waiting.
    Outdated(Time, Box<LastReply>),
    /// Another caller holds the lock. Its lease expires at `until` unless it is renewed.
    Refused { refusal: Refusal, until: Time },
    /// The last request failed with this message.
    Failed(String),
}

impl LocalQueues {
    pub(crate) fn len(&self) -> usize {
        self.by_id.lock().len()
    }

    /// Returns the current runtime's queue for `key`, if there is one.
    pub(crate) fn find(&self, key: &Key) -> Option<Arc<LocalQueue>> {
        let id = queue_id(key);
        self.by_id.lock().get(&id)?.upgrade()
    }

    /// Returns whether the current runtime has a queue for `key`.
    pub(crate) fn has(&self, key: &Key) -> bool {
        let id = queue_id(key);
        self.by_id.lock().contains_key(&id)
    }

    /// Joins the current runtime's queue for `key`, and creates the queue if there is none.
    pub(crate) fn join(self: &Arc<Self>, key: &Key) -> LocalWaiter {
        let id = queue_id(key);
        let mut queues = self.by_id.lock();
        let known = queues.entry(id.clone()).or_default();
        let queue = known.upgrade().unwrap_or_else(|| {
            let queue = Arc::new(LocalQueue::new(self.clone(), id));
            *known = Arc::downgrade(&queue);
            queue
        });

        // Assert before unlocking the registry. After that, `abandon` could unregister and close
        // the queue at any time.
        debug_assert!(
            !queue.front.is_closed(),
            "no caller joins an abandoned queue"
        );
        drop(queues);

        LocalWaiter::new(queue)
    }

    /// Joins a new queue for `key` that no other caller can join.
    pub(crate) fn join_private(self: &Arc<Self>, key: &Key) -> LocalWaiter {
        LocalWaiter::new(Arc::new(LocalQueue::new(self.clone(), queue_id(key))))
    }
}

fn queue_id(key: &Key) -> QueueId {
    let runtime = Handle::try_current().ok().map(|runtime| runtime.id());
    (runtime, Arc::from(key.as_str()))
}

impl LocalQueue {
    fn new(queues: Arc<LocalQueues>, id: QueueId) -> LocalQueue {
        LocalQueue {
            queues,
            id,
            front: Arc::new(Semaphore::new(PERMITS as usize)),
            hand_over: Mutex::default(),
            result: OnceLock::new(),
            result_poller: Turns::default(),
            waiting: AtomicUsize::new(0),
            due: AtomicU64::new(u64::MAX),
            held: Mutex::default(),
            last_reply: Mutex::default(),
            is_shared: AtomicBool::new(false),
            upcoming: OnceLock::new(),
        }
    }

    pub(crate) fn key(&self) -> &str {
        &self.id.1
    }

    /// Returns whether the queue has had a reader or a permit holder.
    pub(crate) fn is_shared(&self) -> bool {
        self.is_shared.load(Ordering::Relaxed)
    }

    /// Returns the waiters that also have other keys.
    pub(crate) fn upcoming(&self) -> Arc<Upcoming> {
        self.upcoming.get_or_init(Arc::default).clone()
    }

    /// Releases the locks that were prefetched for the waiters.
    pub(crate) fn cancel_prefetches(&self) {
        if let Some(upcoming) = self.upcoming.get() {
            upcoming.cancel_all();
        }
    }

    /// Closes the queue and wakes all waiters, so that they move to a new queue. Callers that
    /// aren't being polled stay behind.
    pub(crate) fn abandon(&self) {
        // Unregister first, or a woken waiter could join this queue again.
        self.unregister();
        self.front.close();
    }

    /// Removes this queue from the registry, so that later callers can't join it.
    fn unregister(&self) {
        let mut queues = self.queues.by_id.lock();
        // Put the entry back if it belongs to a newer queue. Another caller may have registered a
        // new queue for the key after this queue was abandoned, or after its last reference was
        // dropped.
        if let Some(new) = queues
            .remove(&self.id)
            .filter(|known| !std::ptr::eq(known.as_ptr(), self))
        {
            queues.insert(self.id.clone(), new);
        }
    }

    /// Sends the result of an idempotent call to all callers that are waiting in
    /// [`next_result`](Self::next_result).
    pub(crate) fn publish(&self, result: Arc<str>) {
        if let Some((latest, published)) = self.result.get().map(Box::as_ref) {
            *latest.lock() = result;
            published.notify_waiters();
        }
    }

    /// Waits for the next result that is published.
    pub(crate) async fn next_result(&self) -> Arc<str> {
        let (latest, published) = &**self.result.get_or_init(Box::default);
        published.notified().await;
        latest.lock().clone()
    }

    /// Returns the number of callers that are waiting to reach the front.
    pub(crate) fn waiting(&self) -> usize {
        self.waiting.load(Ordering::Relaxed)
    }

    /// Announces that the caller at the front will act again within `time`.
    pub(crate) fn expect_within(&self, time: Duration) {
        self.due
            .store(Time::after(time).as_nanos(), Ordering::Relaxed);
    }

    /// Returns whether the caller at the front has missed its announced deadline, or is still at
    /// the front even though it has lost its lock.
    pub(crate) fn is_stuck(&self) -> bool {
        let due = self.due.load(Ordering::Relaxed);
        if due < u64::MAX {
            return Time::now().as_nanos() > due;
        }

        // A holder has no deadline to miss, but it can still block the queue if the application
        // holds on to a guard after the lock is lost.
        let held = self.held.lock();
        held.as_ref()
            .and_then(WeakLease::upgrade)
            .is_some_and(|lease| lease.lost_for() > MAX_SILENCE)
    }

    /// Returns `false` if the queue is stuck, or will be soon because its holder has lost its lock.
    pub(crate) fn is_moving(&self) -> bool {
        let is_holding = self.due.load(Ordering::Relaxed) == u64::MAX;
        let holder = self.held.lock().as_ref().and_then(WeakLease::upgrade);
        let is_lost = holder.is_some_and(|lease| !lease.is_held() && !lease.has_ended());
        !(self.is_stuck() || is_holding && is_lost)
    }

    /// Records that the caller at the front holds the lock. Clears the deadline for the caller's
    /// next action, because its function may run indefinitely.
    pub(crate) fn held_by(&self, lease: &Lease) {
        // The holder must be alone at the front. Otherwise, clearing `due` would also clear another
        // caller's deadline, and that caller could get stuck unnoticed.
        debug_assert_eq!(
            self.front.available_permits(),
            0,
            "a holder has all permits"
        );

        *self.held.lock() = Some(lease.downgrade());
        *self.last_reply.lock() = LastReply::Ours(lease.downgrade());
        self.due.store(u64::MAX, Ordering::Relaxed);
    }

    /// Returns `true` if this queue hasn't recorded a reply from the store yet.
    pub(crate) fn is_new(&self) -> bool {
        matches!(&*self.last_reply.lock(), LastReply::None)
    }

    /// Returns whether the last known holder was a caller in this queue.
    pub(crate) fn was_ours(&self) -> bool {
        matches!(&*self.last_reply.lock(), LastReply::Ours(_))
    }

    /// Records that the store has granted a share of the lock. A new queue stays new, so that its
    /// callers keep making plain attempts.
    pub(crate) fn share_granted(&self) {
        let mut reply = self.last_reply.lock();
        if !matches!(*reply, LastReply::None | LastReply::Outdated(..)) {
            *reply = LastReply::Outdated(Time::now(), Box::new(std::mem::take(&mut reply)));
        }
    }

    /// Records that the store has refused the lock.
    pub(crate) fn refused(&self, refusal: &Refusal) {
        let until = Time::after(refusal.remaining);
        *self.last_reply.lock() = LastReply::Refused {
            refusal: refusal.clone(),
            until,
        };
    }

    /// Records that a request has failed.
    pub(crate) fn failed(&self, error: &StoreError) {
        *self.last_reply.lock() = LastReply::Failed(error.to_string());
    }

    /// Returns the holder or error that is blocking a caller who `arrived` at that time, or `None` if
    /// none is known. `owner` is this lock manager's name.
    pub(crate) fn refusal(
        &self,
        owner: &str,
        arrived: Time,
    ) -> Option<Result<Refusal, StoreError>> {
        let reply = self.last_reply.lock();
        let reply = match &*reply {
            LastReply::Outdated(since, earlier) if arrived <= *since => earlier,
            reply => reply,
        };

        Some(Ok(match reply {
            LastReply::None | LastReply::Outdated(..) => return None,
            LastReply::Failed(text) => return Some(Err(StoreError::transient(text.clone()))),
            LastReply::Refused { refusal, until } => Refusal {
                remaining: until.remaining(),
                ..refusal.clone()
            },
            LastReply::Ours(lease) => {
                let remaining = lease.upgrade().map_or_default(|lease| lease.remaining());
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

/// Returns how many of the semaphore's permits a caller takes. The weight is chosen so that the
/// front has room for roughly as many callers as can share the lock, up to [`PERMITS`].
fn weight(mode: LockMode) -> u32 {
    match mode {
        LockMode::Exclusive => PERMITS,
        LockMode::Read => 1,
        LockMode::Permits(permits) => (PERMITS / permits.max(1)).max(1),
    }
}

/// A caller that has joined a queue but hasn't reached the front yet. Dropping the waiter removes
/// the caller from the queue.
pub(crate) struct LocalWaiter {
    pub(crate) queue: Arc<LocalQueue>,
}

impl LocalWaiter {
    fn new(queue: Arc<LocalQueue>) -> LocalWaiter {
        queue.waiting.fetch_add(1, Ordering::Relaxed);
        LocalWaiter { queue }
    }

    /// Tries to move to the front without waiting. Returns the waiter as the error if it has to
    /// wait.
    pub(crate) fn front_at_once(self, mode: LockMode) -> Result<Front, LocalWaiter> {
        if mode.is_shared() {
            self.queue.is_shared.store(true, Ordering::Relaxed);
        }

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

    /// Waits until the caller is at the front. Returns `None` if the queue is abandoned.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the caller loses its place in the queue.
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
        let waiting = self.queue.waiting.fetch_sub(1, Ordering::Relaxed);
        debug_assert!(waiting > 0, "each waiter was counted when it joined");
    }
}

/// The permits that a caller holds while it is at the front of the queue. Dropping this value
/// admits the next waiter.
pub(crate) struct Front {
    permit: OwnedSemaphorePermit,
    pub(crate) queue: Arc<LocalQueue>,
}

impl Front {
    /// Takes the predecessor's hand-over out of the slot.
    pub(crate) fn take(&self) -> Option<HandOver> {
        self.queue.hand_over.lock().take()
    }

    /// Leaves the front and hands a place in the store's queue over to the next waiter.
    ///
    /// If nobody is waiting, the place is released instead. It is also released if this caller
    /// doesn't hold all the permits, because the next waiter might not reach the front immediately.
    pub(crate) fn leave_place(self, place: StoreWait) {
        if self.is_alone() && self.queue.waiting() > 0 && place.offer() {
            self.leave(HandOver::StoreWait(place));
        }
    }

    /// Leaves the front and offers `hand_over` to the next caller. If no caller takes the lock or
    /// place, the watchdog releases it after one second, or sooner if the queue is dropped.
    pub(crate) fn leave(self, hand_over: HandOver) {
        debug_assert!(
            self.is_alone(),
            "only a caller with all permits fills the slot"
        );

        let earlier = self.queue.hand_over.lock().replace(hand_over);
        // This caller emptied the slot when it reached the front, and has been alone there since.
        debug_assert!(earlier.is_none(), "no hand-over replaces another one");

        // Drop this outside the mutex, because its destructor locks the table of tokens.
        drop(earlier);
    }

    /// Returns whether this caller holds all the permits, and is therefore alone at the front.
    fn is_alone(&self) -> bool {
        self.permit.num_permits() == PERMITS as usize
    }
}

impl Drop for Front {
    fn drop(&mut self) {
        // The next waiter receives the permits even if it isn't being polled. Set a deadline, so
        // that the other waiters notice if it never acts.
        self.queue.expect_within(MAX_SILENCE);
    }
}

impl HandOvers {
    /// Returns the budget for a lock that the store has just granted. If other processes may be
    /// waiting (`contended`), the budget allows at most one hand-over for each local caller that is
    /// already `waiting`.
    pub(crate) fn new(contended: bool, waiting: usize) -> HandOvers {
        let mut budget = HandOvers::uncontended();
        if contended {
            let waiting = u64::try_from(waiting).unwrap_or(u64::MAX);
            budget.left = waiting.min(MAX_HAND_OVERS);
        }
        budget
    }

    /// Returns the budget for a lock that no other process is waiting for.
    pub(crate) fn uncontended() -> HandOvers {
        HandOvers {
            until: Time::after(MAX_HAND_OVER_TIME),
            left: MAX_HAND_OVERS,
        }
    }

    /// Returns how many more hand-overs are allowed.
    pub(super) fn left(self) -> usize {
        usize::try_from(self.left).unwrap_or(usize::MAX)
    }

    /// Returns the time at which hand-overs must stop, or `None` if no more are allowed.
    pub(crate) fn end(self) -> Option<Time> {
        self.next().map(|_| self.until)
    }

    /// Returns the budget that remains after one hand-over, or `None` if the lock has to go back to
    /// the store.
    pub(crate) fn next(self) -> Option<HandOvers> {
        let left = self.left.checked_sub(1)?;
        (Time::now() < self.until).then_some(HandOvers { left, ..self })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise, later callers would overtake those in the new queue.
    #[test]
    fn dropping_an_old_queue_does_not_remove_its_replacement() {
        let (queues, key) = (
            Arc::new(LocalQueues::default()),
            Key::new("order:1".to_owned()).unwrap(),
        );
        let old = LocalQueue::new(queues.clone(), (None, key.as_str().into()));
        let waiter = queues.join(&key);
        drop(old);
        assert!(Arc::ptr_eq(&waiter.queue, &queues.join(&key).queue));
    }
}
