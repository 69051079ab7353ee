use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use super::LocalQueue;
use crate::admission::{Admission, Outage};
use crate::clock::Time;
use crate::lease::{Parked, Watchdog};
use crate::options::Settings;
use crate::request::{Acquisition, Request};
use crate::store::{Acquired, Boxed, Lock, Store, StoreError, WaitEvent};

/// What came of waiting in the store's queue. Nothing if the store has no queue.
pub(crate) type Waited = Option<Result<Acquired, StoreError>>;

/// Stands for the time of the last request while the store can't know of the caller.
const NOT_ADMITTED: u64 = 0;

/// A place in the store's queue, with a future that ends with the lock.
///
/// When its caller gives up, the next one of this process can go on with it. If it's dropped, the
/// store gives up the place.
pub(crate) struct StoreWait {
    // Dropped before the release is sent.
    waiting: Option<Boxed<'static, Waited>>,
    acquisition: Acquisition,
    /// When the store was last asked, in nanoseconds.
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
        let waiting = Box::pin(wait(
            store,
            watchdog.admission().clone(),
            acquisition.clone(),
            Arc::downgrade(queue),
            asked.clone(),
        ));
        StoreWait {
            waiting: Some(waiting),
            acquisition,
            asked,
            watchdog,
        }
    }

    /// Waits for the store's answer.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the place stays, and the next call of this goes on with the wait.
    pub(crate) async fn answer(&mut self) -> Waited {
        self.waiting.as_mut()?.await
    }

    /// Whether a call that asks for the same lock can go on with this place.
    pub(crate) fn suits(&self, request: &Request) -> bool {
        let asks_for = |settings: &Settings| {
            (
                settings.mode,
                settings.ttl,
                settings.fencing_token,
                settings.idempotent.is_some(),
            )
        };
        asks_for(&self.acquisition.request.settings) == asks_for(&request.settings)
    }

    /// The lock that was granted, now for `request`, and the time from which its lease counts.
    pub(crate) fn granted(self, request: Arc<Request>) -> (Acquisition, Time) {
        let asked = Time::from_nanos(self.asked.load(Ordering::Acquire));
        let acquisition = self.acquisition.clone().taken_over(request);
        self.forget();
        (acquisition, asked)
    }

    /// Gives up the place without a release: there is nothing in the store, or somebody else takes
    /// care of it.
    pub(crate) fn forget(mut self) {
        self.waiting = None;
    }

    /// Has the store give up the place if no other caller of this process takes it in time. A
    /// request that is under way may have brought the lock by then. Nothing if that isn't possible.
    pub(super) fn park(&self) -> Option<Parked> {
        self.watchdog.park(&self.acquisition)
    }
}

impl Drop for StoreWait {
    fn drop(&mut self) {
        if self.waiting.take().is_some() && self.asked.load(Ordering::Acquire) != NOT_ADMITTED {
            self.watchdog.release(self.acquisition.clone());
        }
    }
}

/// It doesn't keep the queue: the queue may keep it.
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
                request.context.count_attempt();
                asked.store(Time::now().as_nanos(), Ordering::Release);
            }
            WaitEvent::Refused(refusal) => {
                if was_asking {
                    admission.breaker.record(&request.keys, None);
                }
                if let Some(queue) = queue.upgrade() {
                    queue.refused(refusal);
                }
                acquisition.reporter().refused(refusal, false);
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
    // From its first poll on, the store may know of the caller.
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
