//! Limits the requests in flight. Each kind of request has a lane with its own limit, so that no
//! kind queues behind another.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use tokio::runtime::{self, Handle};
use tokio::sync::Semaphore;

use crate::gauge::Gauge;
use crate::store::{SHORT_RESULT, Shard};
use crate::sync::Mutex;
use crate::task;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Lane {
    New,
    /// Calls that have waited out an outage, and other requests that aren't urgent.
    Backlog,
    /// Calls that already wait for a held lock. The store keeps a free lock for them only briefly.
    Waiter,
    /// The watchdog's releases.
    Cleanup,
    /// The watchdog's releases with a result. Nothing renews their locks while they queue.
    Save,
    /// Releases with a long result, of this many bytes. The limit of this lane is in bytes.
    Upload(u32),
    /// While the watchdog's releases queue, acquisitions need a slot here, too. Otherwise they
    /// would outrun the releases.
    Yielding,
}

/// Other requests on the connection queue behind this many bytes of results.
const MAX_UPLOAD_BYTES: u32 = 1 << 20;

impl Lane {
    /// The lane in which a result is saved.
    pub(crate) fn of_result(result: &str) -> Lane {
        let bytes = u32::try_from(result.len())
            .unwrap_or(MAX_UPLOAD_BYTES)
            .min(MAX_UPLOAD_BYTES);
        if result.len() > SHORT_RESULT {
            Lane::Upload(bytes)
        } else {
            Lane::Save
        }
    }

    pub(super) fn frees_locks(self) -> bool {
        matches!(self, Lane::Cleanup | Lane::Save | Lane::Upload(_))
    }

    fn permits(self) -> u32 {
        if let Lane::Upload(bytes) = self {
            bytes
        } else {
            1
        }
    }

    fn limit(self, shard: Shard) -> usize {
        let divisor = match self {
            Lane::New | Lane::Cleanup | Lane::Save => 1,
            Lane::Waiter => 2,
            Lane::Backlog => 4,
            Lane::Yielding => 8,
            Lane::Upload(_) => return MAX_UPLOAD_BYTES as usize,
        };
        (shard.max_in_flight / divisor).clamp(1, Semaphore::MAX_PERMITS)
    }
}

#[derive(Default)]
pub(super) struct Lanes {
    limiters: Mutex<Vec<(LaneId, Weak<Limiter>)>>,
    queued_cleanups: Gauge,
    timeout: Duration,
    /// Runs the timers of the lanes, and the probes of the circuit breaker.
    pub(super) runtime: OnceLock<Handle>,
}

/// Each runtime has its own lanes, as it has its own connections. So a blocked one delays no other.
#[derive(Clone, Copy, PartialEq, Eq)]
struct LaneId {
    shard: u64,
    lane: Lane,
    runtime: Option<runtime::Id>,
}

/// One lane. It exists while requests are in it.
struct Limiter {
    slots: Semaphore,
    has_moved: AtomicBool,
    is_watched: AtomicBool,
}

pub(super) struct Slot {
    limiter: Arc<Limiter>,
    lane: Lane,
}

impl Lanes {
    pub(super) fn new(timeout: Duration) -> Lanes {
        Lanes {
            timeout,
            ..Lanes::default()
        }
    }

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

    pub(super) fn try_enter(&self, shard: Shard, lane: Lane) -> Option<Slot> {
        let limiter = self.limiter(shard, lane);
        limiter
            .slots
            .try_acquire_many(lane.permits())
            .ok()?
            .forget();
        Some(Slot { limiter, lane })
    }

    /// Returns `None` if the lane is reset meanwhile.
    pub(super) async fn enter(&self, shard: Shard, lane: Lane) -> Option<Slot> {
        if let Some(slot) = self.try_enter(shard, lane) {
            return Some(slot);
        }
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
        limiter
            .slots
            .acquire_many(lane.permits())
            .await
            .ok()?
            .forget();
        Some(Slot { limiter, lane })
    }

    /// Wakes all that queue for a shard.
    pub(super) fn reset(&self, shard: u64) {
        let removed: Vec<_> = self
            .limiters
            .lock()
            .extract_if(.., |(id, _)| id.shard == shard)
            .collect();
        for limiter in removed.iter().filter_map(|(_, limiter)| limiter.upgrade()) {
            limiter.slots.close();
        }
    }

    fn limiter(&self, shard: Shard, lane: Lane) -> Arc<Limiter> {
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
            has_moved: false.into(),
            is_watched: false.into(),
        });
        limiters.retain(|known| known.0 != id && known.1.strong_count() > 0);
        limiters.push((id, Arc::downgrade(&limiter)));
        limiter
    }
}

/// If no request ends for longer than its timeout, the slots belong to futures that nobody polls.
/// The others then move to a new limiter.
async fn reset_if_stuck(limiter: Weak<Limiter>, timeout: Duration) {
    let mut quarters = 0;
    loop {
        tokio::time::sleep(timeout / 4).await;
        let Some(limiter) = limiter.upgrade() else {
            return;
        };
        quarters = if limiter.has_moved.swap(false, Ordering::Relaxed) {
            0
        } else {
            quarters + 1
        };
        if quarters > 4 {
            return limiter.slots.close();
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.limiter.has_moved.store(true, Ordering::Relaxed);
        self.limiter.slots.add_permits(self.lane.permits() as usize);
    }
}
