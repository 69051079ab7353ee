//! Polls the store for a saved result while an idempotent call waits.
//!
//! The store's queue reports a result only to callers that are waiting in it for the result's key.
//! A call has to poll if it is waiting behind other local callers, or for one of its other keys.

use std::future::pending;
use std::pin::pin;
use std::time::Duration;

use futures_util::future::select;

use super::acquiring::stretched;
use super::claim::NoLock;
use crate::LockError;
use crate::admission::Lane;
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::call::engine::Engine;
use crate::queue::LocalQueue;
use crate::request::Request;
use crate::types::key::Key;

/// The delay before the first poll. A call that acquires its lock quickly never polls.
const FIRST_POLL: Duration = Duration::from_millis(100);
/// The minimum interval between two polls by the same caller.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The minimum average interval between repeated polls, across all callers of a lock manager.
const SPACING: Duration = Duration::from_millis(20);

/// Waits for a saved result while the call is in a local queue.
///
/// One caller polls the store and publishes the result to the others. If the call isn't idempotent,
/// the future never completes.
pub(super) async fn result_for_queue(
    engine: &Engine,
    request: &Request,
    queue: &LocalQueue,
) -> NoLock {
    if request.result_key().is_none() {
        return pending().await;
    }

    let published = pin!(async { NoLock::Done(queue.next_result().await) });
    let polled = pin!(async {
        let found = boxed(poll_in_turns(engine, request, queue)).await;
        if let NoLock::Done(result) = &found {
            queue.publish(result.clone());
        }
        found
    });

    select(published, polled).await.factor_first().0
}

/// Polls on behalf of the callers in `queue`, whenever it is this caller's turn.
async fn poll_in_turns(engine: &Engine, request: &Request, queue: &LocalQueue) -> NoLock {
    let timer = match engine.watchdog.ensure_running() {
        Ok(timer) => timer,
        Err(error) => return error.into(),
    };

    loop {
        let length = stretched(POLL_INTERVAL, queue.waiting());
        let turn = queue.result_poller.take(length, timer).await;
        let continues = |pause| turn.extend(pause + POLL_INTERVAL);
        if let Err(no_lock) = poll_while(engine, request, &continues).await {
            return no_lock;
        }
    }
}

/// Polls until there is a saved result, or until a shutdown rejects the caller.
pub(super) async fn poll_for_result(engine: &Engine, request: &Request) -> NoLock {
    loop {
        if let Err(no_lock) = poll_while(engine, request, &|_| true).await {
            return no_lock;
        }
    }
}

/// Like [`poll_for_result`], but also stops if `continues` rejects the next pause.
async fn poll_while(
    engine: &Engine,
    request: &Request,
    continues: &(dyn Fn(Duration) -> bool + Sync),
) -> Result<(), NoLock> {
    let _counted = engine.result_pollers.count();
    let mut pause = FIRST_POLL;
    while continues(pause) {
        engine.pause(pause).await?;
        look_for_result(engine, request, Lane::Backlog).await?;

        // The pause grows with the number of pollers, so that their total load stays bounded.
        let pollers = u32::try_from(engine.result_pollers.get()).unwrap_or(u32::MAX);
        pause = POLL_INTERVAL.max((SPACING * pollers).mul_f64(0.5 + fastrand::f64()));
    }
    Ok(())
}

/// Looks up the saved result once, and returns it as [`NoLock::Done`].
pub(super) async fn look_for_result(
    engine: &Engine,
    request: &Request,
    lane: Lane,
) -> Result<(), NoLock> {
    let Some(key) = request.result_key() else {
        return Ok(());
    };

    let until = Time::after(request.settings.command_timeout);

    // A failed lookup can be ignored, because the store also returns the result when the call tries
    // to acquire the lock.
    let result = read_until(engine, request, key, lane, until).await?;
    result.map_or(Ok(()), |result| Err(NoLock::Done(result.into())))
}

/// Reads the saved result of `key` for a call that hasn't acquired its locks yet.
///
/// Returns `None` if there is no result, or if the read fails or hasn't finished by `until`.
pub(super) async fn read_until(
    engine: &Engine,
    request: &Request,
    key: &Key,
    lane: Lane,
    until: Time,
) -> Result<Option<String>, LockError> {
    let timeout = request.settings.command_timeout;
    let read = boxed(async {
        let keys = key.clone().into();
        let permit = engine.admission().admit(&keys, lane).await.ok()?;
        let reading = engine.store.result(request.lock(key, "", timeout));
        permit.watch(reading).await.ok()?
    });
    Ok(engine.until_or_closed(until, read).await?.flatten())
}
