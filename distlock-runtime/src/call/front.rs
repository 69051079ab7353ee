//! The way to the front of the local queue, and past a caller there that nobody polls.

use std::pin::pin;
use std::time::Duration;

use futures_util::future::{Either, select};

use super::claim::{NoLock, Refused};
use super::engine::{Engine, Entered};
use super::result_poll::result_for_queue;
use crate::LockError;
use crate::clock::Time;
use crate::queue::{Front, LONGEST_SILENCE, LocalQueue, LocalWaiter};
use crate::request::{Acquisition, Request};

/// How often the caller at the front shows the others that somebody polls it.
const BEAT: Duration = Duration::from_millis(500);

/// For how long a queue must stay stuck. After a stall of the whole runtime, the caller at the front needs a moment to run again.
const GRACE: Duration = Duration::from_millis(250);

/// From this many callers on, each wakes less often, so that their wake-ups together stay cheap.
const CROWD: usize = 256;

/// Waits until the caller is at the front of this process's queue.
pub(super) async fn reach_front(
    call: &mut Entered,
    acquisition: &Acquisition,
    mut waiter: LocalWaiter,
    (started, until): (Time, Time),
) -> Result<Front, NoLock> {
    let request = &acquisition.request;
    call.begin_to_wait(request)?;
    let (engine, grace) = (&call.engine, GRACE.min(until.saturating_since(started) / 2));
    loop {
        let queue = waiter.queue().clone();
        let (mut turn, mut was_stuck) = (pin!(turn(engine, request, waiter)), false);
        let interval = stretched(LONGEST_SILENCE, queue.waiting());
        loop {
            let is_stuck = queue.is_stuck();
            if is_stuck && was_stuck {
                queue.abandon();
            }
            was_stuck = is_stuck;
            let look = until.min(Time::now().saturating_add(if is_stuck { grace } else { interval }));
            match engine.until_or_closed(look, turn.as_mut()).await? {
                Some(Some(reached)) => return reached,
                _ if Time::now() >= until => return Err(last_heard(engine, &queue).give_up(acquisition, started)),
                Some(None) => break,
                None => {}
            }
        }
        waiter = engine.queues.join(request.keys.first());
    }
}

/// Ends with the front or with a saved result. Returns `None` if the queue is abandoned.
async fn turn(engine: &Engine, request: &Request, waiter: LocalWaiter) -> Option<Result<Front, NoLock>> {
    let queue = waiter.queue().clone();
    // In this order: the caller that has the result leaves the front at the same moment.
    match select(pin!(result_for_queue(engine, request, &queue)), pin!(waiter.front(request.terms.mode))).await {
        Either::Left((no_lock, _)) => Some(Err(no_lock)),
        Either::Right((front, _)) => front.map(Ok),
    }
}

/// Why a caller whose time is over hasn't got the lock.
pub(super) fn last_heard(engine: &Engine, queue: &LocalQueue) -> Refused {
    queue.refusal(&engine.owner).map_or_else(Refused::out_of_time, Refused::from)
}

/// Waits for an event until some time. Meanwhile, it shows the callers behind the front that this one is polled.
pub(super) async fn wait_visibly<F: Future>(
    engine: &Engine,
    front: Option<&LocalQueue>,
    until: Time,
    event: F,
) -> Result<Option<F::Output>, LockError> {
    let mut event = pin!(event);
    loop {
        let look = front.map_or(until, |queue| {
            // A store without shards may rely on being polled.
            let has_timers = engine.store.shard(queue.key().as_str()).is_some();
            let beat = if has_timers { stretched(BEAT, engine.queues.len()) } else { BEAT };
            queue.expect_within(beat + LONGEST_SILENCE);
            until.min(Time::now().saturating_add(beat))
        });
        let happened = engine.until_or_closed(look, event.as_mut()).await?;
        if happened.is_some() || Time::now() >= until {
            return Ok(happened);
        }
    }
}

fn stretched(interval: Duration, callers: usize) -> Duration {
    interval * u32::try_from(callers / CROWD).unwrap_or(u32::MAX).clamp(1, 20)
}
