//! A place in the store's queue that can outlive its caller.
//!
//! [`StoreWait`] owns the future returned by `Store::wait`. If its caller times out or is
//! cancelled, the next local caller can continue polling the same future, so the process doesn't
//! lose its position relative to other processes.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use super::LocalQueue;
use crate::admission::{Admission, Outage};
use crate::base::clock::Time;
use crate::base::erased::boxed;
use crate::events::Finality;
use crate::lease::{Parked, Watchdog};
use crate::request::{Acquisition, Request};
use crate::store::{Acquired, Boxed, Lock, Store, StoreError, WaitEvent};
use crate::types::options::Settings;

/// The result of waiting in the store's queue. `None` if the store has no queue.
pub(crate) type Waited = Option<Result<Acquired, StoreError>>;

/// The value of `StoreWait::asked` before the store's future is first polled. Until then, no
/// request has been sent, so there is nothing to release.
const NOT_ADMITTED: u64 = 0;

/// A place in the store's queue, with the future that resolves to the lock.
///
/// Dropping it cancels the future and tells the watchdog to release the place or the lock.
pub(crate) struct StoreWait {
    /// The future that waits for the lock, or `None` once there is nothing to release.
    waiting: Option<Boxed<'static, Waited>>,
    /// Whether a poll of `waiting` has begun but not returned, which means that it has panicked.
    has_panicked: bool,
    acquisition: Acquisition,
    /// The [`Time`] at which the last request was sent, in nanoseconds. If the lock is granted, its
    /// lease is measured from this time.
    asked: Arc<AtomicU64>,
    watchdog: Arc<Watchdog>,
}

impl StoreWait {
    pub(crate) fn new(
        store: Arc<dyn Store>,
        watchdog: Arc<Watchdog>,
        acquisition: Acquisition,
        queue: &Arc<LocalQueue>,
    ) -> StoreWait {
        let asked = Arc::new(AtomicU64::new(NOT_ADMITTED));
        let waiting = boxed(wait(
            store,
            watchdog.admission().clone(),
            acquisition.clone(),
            Arc::downgrade(queue),
            asked.clone(),
        ));

        StoreWait {
            waiting: Some(waiting),
            has_panicked: false,
            acquisition,
            asked,
            watchdog,
        }
    }

    /// Waits for the store's final reply.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future doesn't give up the place in the queue. Call this method again to resume
    /// waiting.
    pub(crate) async fn answer(&mut self) -> Waited {
        let waiting = self.waiting.as_mut()?;
        poll_fn(|cx| {
            self.has_panicked = true;
            let polled = waiting.as_mut().poll(cx);
            self.has_panicked = false;
            polled
        })
        .await
    }

    /// Returns whether `request` is for the same kind of lock, in which case its call can take over
    /// this place.
    pub(crate) fn suits(&self, request: &Request) -> bool {
        let asks_for = |settings: &Settings| {
            (
                settings.mode,
                settings.ttl,
                settings.fencing_token,
                settings.is_standby,
                settings.idempotent.is_some(),
            )
        };
        asks_for(&self.acquisition.request.settings) == asks_for(&request.settings)
    }

    /// Finishes the wait after the lock is granted. Transfers the acquisition to `request`, and
    /// returns it together with the time from which the lease is measured.
    pub(crate) fn granted(self, request: Arc<Request>) -> (Acquisition, Time) {
        let asked = self.asked.load(Ordering::Acquire);
        debug_assert_ne!(asked, NOT_ADMITTED, "only an admitted wait gets a grant");

        let acquisition = self.acquisition.clone().taken_over(request);
        self.forget();
        (acquisition, Time::from_nanos(asked))
    }

    /// Finishes the wait without sending a release. Use this when the store has nothing to release,
    /// or when the caller has taken responsibility for the release.
    pub(crate) fn forget(mut self) {
        self.waiting = None;
    }

    /// Tells the watchdog to release the place unless another local caller takes it over in time.
    /// The release also covers any lock that an in-flight request has acquired. Returns `None` if
    /// the watchdog's schedule is full, or if the future has panicked and can't be polled again.
    pub(super) fn park(&self) -> Option<Parked> {
        if self.has_panicked {
            return None;
        }
        self.watchdog.park(&self.acquisition)
    }
}

impl Drop for StoreWait {
    fn drop(&mut self) {
        // Drop the future first, so that it can't send another request after the release.
        if self.waiting.take().is_some() && self.asked.load(Ordering::Acquire) != NOT_ADMITTED {
            self.watchdog.release(self.acquisition.clone());
        }
    }
}

/// Runs `Store::wait` under admission control, and passes its events to the circuit breaker, the
/// local queue and the log.
///
/// `queue` is weak, because the queue's hand-over slot may own this future.
async fn wait(
    store: Arc<dyn Store>,
    admission: Arc<Admission>,
    acquisition: Acquisition,
    queue: Weak<LocalQueue>,
    asked: Arc<AtomicU64>,
) -> Waited {
    let request = &acquisition.request;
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
