//! Limits the number of requests in flight.
//!
//! Each kind of request has a lane with its own limit, so that one kind never queues behind
//! another. A lane is a FIFO semaphore ([`Limiter`]). There is one for each combination of shard,
//! [`Lane`] and Tokio runtime, and it only exists while a request is holding or waiting for one of
//! its slots.
//!
//! A lane is *reset* by closing its semaphore, which makes the waiters wake up and queue again in a
//! new limiter. This happens when the shard goes down, or when the slots belong to futures that
//! aren't being polled. There are two ways to tell:
//!
//! - No slot has been freed for a moment, and a request with a slot was woken but wasn't polled. A
//!   busy runtime looks the same, so the newest waiter has to confirm this. It yields once, and if
//!   the other request still hasn't been polled after that, the request has been paused.
//! - No slot has been freed for longer than a request can take.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures_util::future::{Either, select};
use tokio::runtime::{self, Handle};
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio::task::yield_now;

use crate::base::gauge::Gauge;
use crate::base::sync::Mutex;
use crate::base::task;
use crate::base::unpolled::{Member, Moment, Unpolled};
use crate::store::{SHORT_RESULT, Shard};

/// The kind of a request, which determines the limit that applies to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    /// Acquisitions by new calls, which haven't yet had to wait for a held lock or an outage.
    New,
    /// Calls that have waited out an outage, and other requests that aren't urgent.
    Backlog,
    /// Calls that are already waiting for a held lock. When the lock is released, the store
    /// reserves it for the next waiter only briefly, so these calls must not queue behind new ones.
    Waiter,
    /// The watchdog's releases.
    Cleanup,
    /// The watchdog's releases that also save a small result. They must not queue behind plain
    /// releases.
    Save,
    /// The marks with which at-most-once functions start. They may have to wait for a slow replica,
    /// so other writes must not queue behind them.
    #[cfg_attr(not(feature = "idempotent"), allow(dead_code))]
    Attempt,
    /// Releases that carry a large result, along with its size in bytes. This lane limits bytes
    /// instead of requests.
    Upload(u32),
    /// A lane that slows down acquisitions while the watchdog's releases are queued, so that the
    /// releases can keep up. An acquisition needs a slot here in addition to one in its own lane.
    Yielding,
}

/// The maximum total size of the large results in flight. Other requests on the connection may have
/// to wait behind this many bytes.
const MAX_UPLOAD_BYTES: u32 = 1 << 20;

/// How often a lane with waiters is checked for paused requests.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);

impl Lane {
    /// Returns the lane in which a result is saved.
    pub(crate) fn of_result(result: &str) -> Lane {
        // Cap the size at the lane's limit, because a larger result would never be admitted.
        let bytes = u32::try_from(result.len())
            .unwrap_or(MAX_UPLOAD_BYTES)
            .min(MAX_UPLOAD_BYTES);

        if result.len() > SHORT_RESULT {
            Lane::Upload(bytes)
        } else {
            Lane::Save
        }
    }

    /// Returns whether the lane serves calls that already hold their locks.
    pub(super) fn frees_locks(self) -> bool {
        matches!(
            self,
            Lane::Cleanup | Lane::Save | Lane::Attempt | Lane::Upload(_)
        )
    }

    /// Returns how many permits of the lane's semaphore one request takes.
    fn permits(self) -> u32 {
        if let Lane::Upload(bytes) = self {
            bytes
        } else {
            1
        }
    }

    /// Returns how many permits the lane's semaphore has.
    fn limit(self, shard: Shard) -> usize {
        let divisor = match self {
            Lane::New | Lane::Cleanup | Lane::Save | Lane::Attempt => 1,
            Lane::Waiter => 2,
            Lane::Backlog => 4,
            Lane::Yielding => 8,
            Lane::Upload(_) => return MAX_UPLOAD_BYTES as usize,
        };
        (shard.max_in_flight / divisor).clamp(1, Semaphore::MAX_PERMITS)
    }
}

/// All lanes of a lock manager.
#[derive(Default)]
pub(super) struct Lanes {
    limiters: Mutex<Vec<(LaneId, Weak<Limiter>)>>,
    /// The number of releases that are waiting for a slot, across all shards.
    queued_cleanups: Gauge,
    /// The lock manager's command timeout.
    timeout: Duration,
    /// Runs the timers of the lanes, and the probes of the circuit breaker.
    pub(super) runtime: OnceLock<Handle>,
}

/// The key of a limiter. Each runtime has its own lanes, just as it has its own connections, so a
/// blocked runtime can't delay the others.
#[derive(Clone, Copy, PartialEq, Eq)]
struct LaneId {
    shard: u64,
    lane: Lane,
    runtime: Option<runtime::Id>,
}

/// The semaphore of one lane.
struct Limiter {
    slots: Semaphore,
    limit: usize,
    /// Watches the waiters, and the requests that were admitted while the lane was over half full.
    unpolled: Unpolled,
    /// Tells a waiter to reset the lane if a request has been unpolled since [`Self::suspect_since`].
    suspicion: Notify,
    suspect_since: Mutex<Moment>,
    /// Whether a slot was freed since [`reset_if_stuck`] last checked.
    has_moved: AtomicBool,
    /// Whether [`reset_if_stuck`] was started for this limiter.
    is_watched: AtomicBool,
}

/// The permits of one request in a lane. Dropping the slot returns them.
pub(super) struct LaneSlot {
    limiter: Arc<Limiter>,
    lane: Lane,
    /// Set if the request has to be watched.
    pub(super) member: Option<Member>,
}

impl Lanes {
    pub(super) fn new(timeout: Duration) -> Lanes {
        Lanes {
            timeout,
            ..Lanes::default()
        }
    }

    /// Returns whether a request also needs a slot in [`Lane::Yielding`]. This is the case when
    /// releases are queued and one of their lanes on this shard is full.
    pub(super) fn must_yield(&self, shard: Shard, lane: Lane) -> bool {
        let is_full = |limiter: &Weak<Limiter>| {
            limiter
                .upgrade()
                .is_some_and(|limiter| limiter.slots.available_permits() == 0)
        };

        matches!(lane, Lane::New | Lane::Backlog)
            && self.queued_cleanups.get() > 0
            && self.limiters.lock().iter().any(|(id, limiter)| {
                id.shard == shard.id && id.lane.frees_locks() && is_full(limiter)
            })
    }

    pub(super) fn try_enter(&self, shard: Shard, lane: Lane) -> Option<LaneSlot> {
        let limiter = self.limiter(shard, lane);
        limiter
            .slots
            .try_acquire_many(lane.permits())
            .ok()?
            .forget();

        let is_crowded = limiter.slots.available_permits() <= limiter.limit / 2;
        Some(LaneSlot {
            member: is_crowded.then(|| limiter.unpolled.join()),
            limiter,
            lane,
        })
    }

    /// Waits for a slot. Returns `None` if the lane is reset meanwhile.
    pub(super) async fn enter(&self, shard: Shard, lane: Lane) -> Option<LaneSlot> {
        if let Some(slot) = self.try_enter(shard, lane) {
            return Some(slot);
        }

        // The first request that has to queue starts the task that detects a stuck lane.
        let limiter = self.limiter(shard, lane);
        if let Some(runtime) = self.runtime.get()
            && !limiter.is_watched.swap(true, Ordering::Relaxed)
        {
            task::spawn_on(
                runtime,
                reset_if_stuck(Arc::downgrade(&limiter), self.timeout),
            );
        }

        let _queued = lane.frees_locks().then(|| self.queued_cleanups.count());
        let member = limiter.unpolled.join();
        member.watch(pin!(limiter.acquire(lane))).await?;
        Some(LaneSlot {
            limiter,
            lane,
            member: Some(member),
        })
    }

    /// Resets all lanes of a shard, which wakes their waiters.
    pub(super) fn reset(&self, shard: u64) {
        // Collect the limiters before closing them, so that no waker runs while the mutex is held.
        let removed: Vec<_> = self
            .limiters
            .lock()
            .extract_if(.., |(id, _)| id.shard == shard)
            .collect();

        for limiter in removed.iter().filter_map(|(_, limiter)| limiter.upgrade()) {
            limiter.slots.close();
        }
    }

    /// Returns the limiter of a lane for the current runtime. Creates one if there is none, or if
    /// it was reset.
    fn limiter(&self, shard: Shard, lane: Lane) -> Arc<Limiter> {
        // Uploads of all sizes share one limiter.
        let lane = if let Lane::Upload(_) = lane {
            Lane::Upload(0)
        } else {
            lane
        };
        let id = LaneId {
            shard: shard.id,
            lane,
            runtime: Handle::try_current().ok().map(|runtime| runtime.id()),
        };

        let mut limiters = self.limiters.lock();
        if let Some((_, known)) = limiters.iter().find(|known| known.0 == id)
            && let Some(limiter) = known.upgrade()
            && !limiter.slots.is_closed()
        {
            return limiter;
        }

        let limiter = Arc::new(Limiter {
            slots: Semaphore::new(lane.limit(shard)),
            limit: lane.limit(shard),
            unpolled: Unpolled::default(),
            suspicion: Notify::new(),
            suspect_since: Mutex::default(),
            has_moved: false.into(),
            is_watched: false.into(),
        });
        limiters.retain(|known| known.0 != id && known.1.strong_count() > 0);
        limiters.push((id, Arc::downgrade(&limiter)));
        limiter
    }
}

impl Limiter {
    /// Waits for the permits of one request. Returns `None` if the lane is reset meanwhile.
    async fn acquire(&self, lane: Lane) -> Option<()> {
        let mut acquiring = pin!(self.slots.acquire_many(lane.permits()));
        loop {
            let suspicion = pin!(self.suspicion.notified());
            if let Either::Left((permits, _)) = select(acquiring.as_mut(), suspicion).await {
                return permits.ok().map(SemaphorePermit::forget);
            }

            // Yield, so that a runtime that is only busy polls everything that was woken earlier.
            let since = *self.suspect_since.lock();
            yield_now().await;
            if self.unpolled.any_since(since) {
                self.slots.close();
            }
        }
    }
}

/// Looks for the two signs that a lane's slots belong to paused requests (see the module docs). No
/// request takes longer than `timeout`.
async fn reset_if_stuck(limiter: Weak<Limiter>, timeout: Duration) {
    let interval = CHECK_INTERVAL.min(timeout / 4);
    let mut stuck_for = Duration::ZERO;
    let mut last_check = Moment::default();
    loop {
        tokio::time::sleep(interval).await;
        let Some(limiter) = limiter.upgrade().filter(|it| !it.slots.is_closed()) else {
            return;
        };

        let begin = std::mem::replace(&mut last_check, limiter.unpolled.now());
        if limiter.has_moved.swap(false, Ordering::Relaxed) {
            stuck_for = Duration::ZERO;
            continue;
        }

        stuck_for += interval;
        if stuck_for >= timeout * 5 / 4 {
            return limiter.slots.close();
        }
        if limiter.unpolled.any_since(begin) {
            *limiter.suspect_since.lock() = begin;
            limiter.suspicion.notify_last();
        }
    }
}

impl Drop for LaneSlot {
    fn drop(&mut self) {
        self.limiter.has_moved.store(true, Ordering::Relaxed);
        self.limiter.slots.add_permits(self.lane.permits() as usize);
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, poll_fn};
    use std::task::Poll;

    use futures_util::FutureExt;
    use tokio::time::{Instant, sleep};

    use super::*;

    const SHARD: Shard = Shard::new(0, 1);
    const LANE: Lane = Lane::Upload(MAX_UPLOAD_BYTES);

    /// Returns a lane whose only slot belongs to a request that has been woken but not polled.
    fn full_lane() -> (Lanes, LaneSlot) {
        let lanes = Lanes::new(Duration::from_secs(3));
        lanes.runtime.set(Handle::current()).unwrap();

        let slot = lanes.try_enter(SHARD, LANE).unwrap();
        let answered = poll_fn(|cx| {
            cx.waker().wake_by_ref();
            Poll::<()>::Pending
        });
        poll_once(slot.member.as_ref().unwrap().watch(answered));
        (lanes, slot)
    }

    #[track_caller]
    fn poll_once<T>(future: impl Future<Output = T>) {
        assert!(future.now_or_never().is_none(), "the future has finished");
    }

    #[tokio::test(start_paused = true)]
    async fn a_lane_is_not_reset_if_its_runtime_is_only_busy() {
        let (lanes, slot) = full_lane();
        let mut waiter = pin!(lanes.enter(SHARD, LANE));
        poll_once(waiter.as_mut());
        sleep(10 * CHECK_INTERVAL).await;

        // The runtime gets to a call that it had queued earlier, and only then to the others.
        let mut newcomer = pin!(lanes.enter(SHARD, LANE));
        poll_once(newcomer.as_mut());
        poll_once(slot.member.as_ref().unwrap().watch(pending::<()>()));
        poll_once(waiter.as_mut());

        poll_once(newcomer);
        poll_once(waiter);
    }

    #[tokio::test(start_paused = true)]
    async fn a_newcomer_resets_a_paused_lane_without_waiting_for_the_next_check() {
        let (lanes, _slot) = full_lane();
        let mut waiter = pin!(lanes.enter(SHARD, LANE));
        poll_once(waiter.as_mut());
        sleep(10 * CHECK_INTERVAL + CHECK_INTERVAL / 2).await;

        let begin = Instant::now();
        assert!(lanes.enter(SHARD, LANE).await.is_none());
        assert_eq!(begin.elapsed(), Duration::ZERO);
    }
}
