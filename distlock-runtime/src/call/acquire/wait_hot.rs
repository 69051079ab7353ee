//! Waits for several locks, when other calls in this process are already waiting for one of them.
//!
//! The call acquires that *hot* key like a single lock, so the key can be handed over from call to
//! call. For its other keys, it only makes plain attempts.
//!
//! 1. The call joins the hot key's local queue, and holds nothing.
//! 2. A call that gets the hot key *prefetches* the other keys of the calls that the hot key can
//!    still be handed over to (`queue/prefetch.rs`). Those calls then don't keep the hot key idle.
//! 3. At its turn, a call takes its prefetched locks, or else makes one attempt to acquire them.
//! 4. It combines all its locks into one lease, without a request. When the call ends, it hands the
//!    hot key over and releases the others (`release/guard/hand_over.rs`).
//!
//! If the other keys are busy in step 3, the call continues in `wait_all.rs`.
//!
//! Prefetched keys aren't acquired in the usual order, but they can't cause a deadlock. They are
//! released when the hot key leaves this process, when the time for hand-overs has run out, or when
//! another call in this process needs them.

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;

use super::acquiring::Acquiring;
use super::claim::{Claim, NoLock, Refused};
use crate::admission::Lane;
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::base::task;
use crate::call::engine::ActiveCall;
use crate::call::release::guard::LockGuard;
use crate::lease::{Lease, RenewalState};
use crate::queue::{Front, HandOvers, InFlight, Prefetched, Upcoming};
use crate::request::{Acquisition, Request};
use crate::types::key::{Key, Keys};

/// The only key of a call that has a local queue.
pub(super) struct HotKey<'a> {
    key: &'a Key,
    others: Keys,
    upcoming: Arc<Upcoming>,
}

/// The outcome of a call's turn in the hot key's queue.
pub(super) enum Turn {
    Granted(Lease, Option<(Front, HandOvers)>),
    /// The call has to wait for its locks one at a time.
    MustWait {
        /// The hot key's lock, if it sorts first. The call may then keep it while it waits.
        first: Option<Box<LockGuard>>,
        /// The index of the lock that was busy.
        busy: usize,
    },
}

/// Locks that aren't being renewed, because they are about to become part of another lease.
type Unwatched = (Acquisition, RenewalState);

impl<'a> Acquiring<'a> {
    /// Returns the call's hot key, unless the call needs the store to grant all its locks together.
    ///
    /// A fencing token and a saved result come with such a grant, and so does a full `ttl` for a
    /// call that isn't renewed. The remaining kinds of calls never hand their locks over promptly.
    pub(super) fn hot_key(&self) -> Option<HotKey<'a>> {
        let Request { keys, settings, .. } = &**self.request();
        let is_plain = !settings.fencing_token
            && settings.idempotent.is_none()
            && settings.watchdog
            && !settings.mode.is_shared()
            && settings.min_hold.is_none()
            && settings.transaction.is_none();
        if !is_plain {
            return None;
        }

        let queues = &self.call.engine.queues;
        let mut queued = keys.iter().filter_map(|key| Some((key, queues.find(key)?)));
        let (Some((key, queue)), None) = (queued.next(), queued.next()) else {
            return None;
        };

        let others = keys.iter().filter(|other| *other != key);
        Some(HotKey {
            key,
            others: Keys::new(others.cloned().collect()).ok()?,
            upcoming: queue.upcoming(),
        })
    }

    /// Follows the steps in the module documentation.
    pub(super) async fn wait_for_turn(&mut self, hot: HotKey<'_>) -> Result<Turn, NoLock> {
        let request = self.request();
        let others = Arc::new(request.while_waiting(hot.others));
        let registration = hot.upcoming.add(others.clone());

        let (held, front) = self.wait_for_part(hot.key).await?;
        let prefetched = registration.leave();
        let held = held.at_front(front);
        if let Some((front, hand_overs)) = held.front() {
            self.prefetch_next(&front.queue.upcoming(), *hand_overs);
        }

        let busy = match boxed(self.acquire_others(&others, prefetched)).await? {
            Ok(others) if self.is_fresh(held.lease().remaining()) => {
                return Ok(self.combine(held, others));
            }
            Ok((others, _)) => {
                self.call.engine.watchdog.release(others);
                0
            }
            Err(key) => request.keys.index_of(key),
        };

        // Any other lock is handed over as it is dropped.
        let is_first = hot.key == request.keys.first();
        let first = is_first.then(|| Box::new(held.at_front(None)));
        Ok(Turn::MustWait { first, busy })
    }

    /// Starts the prefetches of the calls that can receive the hot key after this one.
    fn prefetch_next(&self, upcoming: &Upcoming, hand_overs: HandOvers) {
        let Some(until) = hand_overs.end().filter(|_| Handle::try_current().is_ok()) else {
            return;
        };

        // Skip the keys that this process is using, or the store would only refuse them.
        let (engine, own) = (&self.call.engine, &self.request().keys);
        let is_in_use = |key: &Key| own.iter().any(|own| own == key) || engine.queues.has(key);
        let begin = |others: &Request| {
            if others.keys.iter().any(is_in_use) || engine.watchdog.is_releasing(&others.keys) {
                return None;
            }
            let request = Arc::new(others.while_waiting(others.keys.clone()));
            engine.prefetches.begin(request, &engine.watchdog)
        };

        for in_flight in upcoming.begin_next(hand_overs.left(), &begin) {
            task::spawn(prefetch(engine.clone().enter_again(), in_flight, until));
        }
    }

    /// Takes the prefetched locks, or else makes one attempt. The inner error is a key for which the
    /// call has to wait.
    async fn acquire_others<'b>(
        &self,
        others: &'b Arc<Request>,
        prefetched: Option<Prefetched>,
    ) -> Result<Result<Unwatched, &'b Key>, NoLock> {
        let engine = &self.call.engine;
        let until = self.deadline_for_an_answer();

        if let Some(prefetched) = prefetched
            && let Some(Some(taken)) = engine.until_or_closed(until, prefetched.take()).await?
        {
            if self.is_fresh(taken.1.end().remaining()) {
                return Ok(Ok(taken));
            }
            engine.watchdog.release(taken.0);
        }

        let acquisition = Acquisition::new(others.clone());
        let mut part = Acquiring::new(engine.clone().enter()?, &acquisition, None);
        part.started = self.started;
        part.call.lane = Lane::Waiter;

        let refused = match part.try_acquire(until, None).await? {
            Some(Ok(lease)) => match engine.watchdog.detach(&lease) {
                Some(progress) => return Ok(Ok((lease.acquisition().clone(), progress))),
                None => Refused::Late,
            },
            Some(Err(refused)) => refused,
            None => Refused::out_of_time(),
        };
        if refused.is_permanent() || Time::now() >= self.deadline {
            return Err(part.give_up(refused));
        }

        Ok(Err(match refused {
            Refused::Held(refusal) => others.keys.at(refusal.index),
            _ => others.keys.first(),
        }))
    }

    /// Returns whether enough of a lock's lease is left to start the function with it.
    fn is_fresh(&self, remaining: Duration) -> bool {
        remaining >= self.request().settings.ttl / 2
    }

    /// Puts the hot key and the other locks under one lease, which ends when the first of them would.
    fn combine(&self, hot: LockGuard, (others, other_progress): Unwatched) -> Turn {
        let (request, watchdog) = (self.request(), &self.call.engine.watchdog);
        let lease = hot.lease().clone();
        let (progress, front) = hot.detach();
        let Some(progress) = progress else {
            watchdog.release(others);
            return Turn::MustWait {
                first: None,
                busy: 0,
            };
        };

        let part_of = |key| {
            if lease.has_key(key) {
                lease.acquisition()
            } else {
                &others
            }
        };
        let all = Acquisition::of_parts(request.clone(), request.keys.iter().map(part_of));
        let lease = watchdog.take_over(all, None, progress.earliest(other_progress));

        if let Some((front, _)) = &front {
            front.queue.held_by(&lease);
        }
        Turn::Granted(lease, front)
    }
}

/// Makes one attempt to acquire a waiting call's other locks, and parks them `until` that time.
async fn prefetch(call: ActiveCall, in_flight: InFlight, until: Time) {
    let (engine, request) = (&call.engine, in_flight.request().clone());
    let Some(permit) = engine.admission().try_admit(&request.keys, Lane::Waiter) else {
        return;
    };

    let mut claim = Claim::new(engine.clone(), Acquisition::new(request));
    let Ok(lease) = claim.prefetch(&permit).await else {
        return;
    };
    let Some(progress) = engine.watchdog.detach(&lease) else {
        return;
    };

    match engine.watchdog.park_until(lease.acquisition(), until) {
        Some(parked) => in_flight.finish(parked, progress),
        None => engine.watchdog.release(lease.acquisition().clone()),
    }
}
