//! A place in the store's queue that can outlive its caller.
//!
//! [`StoreWait`] owns the future returned by `Store::wait`. If its caller times out or is
//! cancelled, the next local caller can continue polling the same future, so the process doesn't
//! lose its position relative to other processes.

use std::future::poll_fn;
use std::mem::DropGuard;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use super::LocalQueue;
use crate::admission::Outage;
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::events::Finality;
use crate::lease::{PATIENCE, TokenGuard, Tokens};
use crate::request::{Acquisition, Request};
use crate::store::{Acquired, Boxed, Lock, StoreError, WaitEvent};
use crate::types::options::Settings;

/// The result of waiting in the store's queue. `None` if the store has no queue.
pub(crate) type Waited = Option<Result<Acquired, StoreError>>;

/// The value of `StoreWait::asked` before the store's future is first polled. Until then, no
/// request has been sent, so there is nothing to release.
const NOT_ADMITTED: u64 = 0;

/// A place in the store's queue, with the future that resolves to the lock.
///
/// Dropping it cancels the future and tells the watchdog to release the place or the lock.
pub(crate) struct StoreWait(DropGuard<Box<Place>, fn(Box<Place>)>);

struct Place {
    waiting: Boxed<'static, Waited>,
    /// Whether a poll of `waiting` has begun but not returned, which means that it has panicked.
    has_panicked: bool,
    /// The [`Time`] at which the last request was sent, in nanoseconds. If the lock is granted, its
    /// lease is measured from this time.
    asked: Arc<AtomicU64>,
    token: TokenGuard,
}

impl StoreWait {
    pub(crate) fn new(
        tokens: &Arc<Tokens>,
        locks: Acquisition,
        queue: &Arc<LocalQueue>,
    ) -> StoreWait {
        let asked = Arc::new(AtomicU64::new(NOT_ADMITTED));
        let waiting = wait(
            tokens.clone(),
            locks.clone(),
            Arc::downgrade(queue),
            asked.clone(),
        );
        let place = Place {
            waiting: boxed(waiting),
            has_panicked: false,
            asked,
            token: tokens.ask(locks),
        };

        StoreWait(DropGuard::new(Box::new(place), |place| {
            // Drop the future first, so that it can't send another request after the release.
            drop(place.waiting);
            match place.asked.load(Ordering::Acquire) {
                NOT_ADMITTED => place.token.forget(),
                _ => place.token.release_again(),
            }
        }))
    }

    /// Waits for the store's final reply.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future doesn't give up the place in the queue. Call this method again to resume
    /// waiting.
    pub(crate) async fn answer(&mut self) -> Waited {
        let place = &mut **self.0;
        poll_fn(|cx| {
            place.has_panicked = true;
            let polled = place.waiting.as_mut().poll(cx);
            place.has_panicked = false;
            polled
        })
        .await
    }

    /// Lets the next local caller take the place, unless its future has panicked and can't be polled
    /// again. If nobody does so in time, the watchdog releases the place.
    pub(super) fn offer(&self) -> bool {
        !self.0.has_panicked && self.0.token.offer(Time::after(PATIENCE))
    }

    /// Takes an offered place, if it is still there and `request` is for the same kind of lock.
    pub(crate) fn take_for(&self, request: &Request) -> bool {
        let asks_for = |settings: &Settings| {
            (
                settings.mode,
                settings.ttl,
                settings.fencing_token,
                settings.is_standby,
                settings.idempotent.is_some(),
            )
        };
        let token = &self.0.token;
        asks_for(&token.locks().request.settings) == asks_for(&request.settings) && token.take()
    }

    /// Finishes a wait that has its reply. Returns its token, and the time of its last request.
    pub(crate) fn into_token(self) -> (TokenGuard, Time) {
        let place = DropGuard::dismiss(self.0);
        let asked = place.asked.load(Ordering::Acquire);
        (place.token, Time::from_nanos(asked))
    }
}

/// Runs `Store::wait` under admission control, and passes its events to the circuit breaker, the
/// local queue and the log.
///
/// `queue` is weak, because the queue's hand-over slot may own this future.
async fn wait(
    tokens: Arc<Tokens>,
    acquisition: Acquisition,
    queue: Weak<LocalQueue>,
    asked: Arc<AtomicU64>,
) -> Waited {
    let (store, admission, request) = (&tokens.store, &tokens.admission, &acquisition.request);
    let locks = acquisition.locks(request.settings.command_timeout);
    let is_asking = AtomicBool::new(false);

    let share_error = |error: &StoreError| {
        if let Some(queue) = queue.upgrade() {
            queue.failed(error);
        }
    };

    let report = |event: WaitEvent<'_>| {
        let was_asking = is_asking.swap(matches!(event, WaitEvent::Asking), Ordering::Relaxed);
        match event {
            WaitEvent::Asking => {
                request.count_attempt();
                asked.store(Time::now().as_nanos(), Ordering::Release);
            }
            WaitEvent::Refused(refusal) => {
                // Tell the circuit breaker that the shard is up, but only if this refusal is the
                // reply to a request. A refusal that is reported without a request doesn't prove
                // that the shard is reachable.
                if was_asking {
                    admission.breaker.record(&request.keys, None);
                }

                if let Some(queue) = queue.upgrade() {
                    queue.refused(refusal);
                }
                acquisition.reporter().refused(refusal, Finality::Interim);
            }
            WaitEvent::Failed(error) => {
                admission.breaker.record(&request.keys, Some(error));
                share_error(error);
                acquisition.reporter().failed(error);
            }
        }
    };
    let on_outage = |outage: &Outage| share_error(&outage.error);

    let was_ours = queue.upgrade().is_some_and(|queue| queue.was_ours());
    let waiting = store.wait(
        Lock {
            allows_any_order: true,
            was_ours,
            ..*locks.first()?
        },
        &report,
    )?;

    // The first poll may add the caller to the store's queue. Change `asked` before that poll, so
    // that dropping the `StoreWait` sends a release.
    let waiting = pin!(async {
        asked.store(NOT_ADMITTED + 1, Ordering::Release);
        waiting.await
    });
    Some(
        admission
            .drive(request, waiting, &is_asking, on_outage)
            .await,
    )
}
