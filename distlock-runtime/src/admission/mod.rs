//! Admission control, which decides when a request may be sent to the store.
//!
//! Each shard has a circuit breaker (`breaker.rs`) and limits on the number of requests in flight
//! (`lanes.rs`). Renewals and the releases of running calls bypass both, so they never queue behind
//! more than a few acquisitions. The exception is a release that carries a large result, which has
//! to wait for a slot. If the store has no shards, every request is admitted immediately.

mod waiter;
mod breaker;
mod lanes;
mod preflight;

use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::FutureExt;
use tokio::runtime::Handle;

use self::breaker::Breaker;
pub(crate) use self::breaker::Outage;
pub(crate) use self::lanes::Lane;
use self::lanes::{LaneSlot, Lanes};
use self::preflight::Preflight;
use crate::events::FailureLog;
use crate::request::Request;
use crate::store::Store;
use crate::types::key::Keys;

/// The admission control of one lock manager: its initial connection check, its circuit breaker and
/// its limits on requests in flight.
pub(crate) struct Admission {
    pub(crate) preflight: Arc<Preflight>,
    pub(crate) breaker: Arc<Breaker>,
    /// The lock manager's command timeout. A call with a short `ttl` uses a shorter timeout.
    pub(crate) timeout: Duration,
    lanes: Arc<Lanes>,
    store: Arc<dyn Store>,
}

/// Permission to send one request. Hold it until the request completes.
#[derive(Default)]
pub(crate) struct Permit {
    /// The slot in the request's own lane.
    own: Option<LaneSlot>,
    /// A slot in [`Lane::Yielding`]. It is rarely needed, so it is boxed to keep futures small.
    yielding: Option<Box<LaneSlot>>,
}

impl Permit {
    /// Awaits the `request` that this permit is for. Its lane can then tell if it isn't being polled.
    pub(crate) fn watch<F: Future + Unpin>(
        &self,
        mut request: F,
    ) -> impl Future<Output = F::Output> {
        poll_fn(move |cx| self.poll(cx, |cx| request.poll_unpin(cx)))
    }

    fn poll<T>(
        &self,
        cx: &mut Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        // If there are two slots, prefer the one in the narrower lane.
        let mut slots = self.yielding.as_deref().into_iter().chain(&self.own);
        match slots.find_map(|slot| slot.member.as_ref()) {
            Some(member) => member.poll(cx, poll),
            None => poll(cx),
        }
    }
}

impl Admission {
    /// Creates the admission control for a store. `timeout` is the lock manager's command timeout.
    pub(crate) fn new(store: Arc<dyn Store>, timeout: Duration, log: Arc<FailureLog>) -> Admission {
        let lanes = Arc::new(Lanes::new(timeout));
        let preflight = Arc::new(Preflight::new(store.clone()));
        let breaker = Breaker::new(
            store.clone(),
            preflight.clone(),
            timeout,
            lanes.clone(),
            log,
        );
        Admission {
            preflight,
            breaker: Arc::new(breaker),
            timeout,
            lanes,
            store,
        }
    }

    /// Sets the runtime for the circuit breaker's probes and the lanes' timers.
    pub(crate) fn run_on(&self, runtime: &Handle) {
        let _ = self.lanes.runtime.set(runtime.clone());
    }

    /// Returns a permit if one is available without waiting.
    pub(crate) fn try_admit(&self, keys: &Keys, lane: Lane) -> Option<Permit> {
        let Some(shard) = self.store.capabilities(keys.first().as_str()).shard else {
            return Some(Permit::default());
        };

        if self.outage(keys, lane).is_some() || self.lanes.must_yield(shard, lane) {
            return None;
        }

        Some(Permit {
            own: Some(self.lanes.try_enter(shard, lane)?),
            yielding: None,
        })
    }

    /// Waits for a free slot, in FIFO order.
    ///
    /// # Errors
    ///
    /// Fails as soon as the store is known to be down.
    pub(crate) async fn admit(&self, keys: &Keys, lane: Lane) -> Result<Permit, Outage> {
        let mut permit = None;
        loop {
            // This check runs again after `enter`, because the shard may have gone down while the
            // request was queued.
            if let Some(outage) = self.outage(keys, lane) {
                return Err(outage);
            }

            match permit {
                Some(permit) => return Ok(permit),
                None => permit = self.enter(keys, lane).await,
            }
        }
    }

    /// Waits for a free slot, waiting out any outages along the way. Calls `on_outage` before
    /// waiting for each outage to end.
    pub(crate) async fn admit_when_up(
        &self,
        request: &Request,
        lane: Lane,
        mut on_outage: impl FnMut(&Outage),
    ) -> Permit {
        loop {
            match self.admit(&request.keys, lane).await {
                Ok(permit) => return permit,
                Err(outage) => {
                    on_outage(&outage);
                    outage.ended(&request.settings, lane).await;
                }
            }
        }
    }

    /// Queues for the slots of one request. Returns `None` if the lane is reset meanwhile.
    async fn enter(&self, keys: &Keys, lane: Lane) -> Option<Permit> {
        let Some(shard) = self.store.capabilities(keys.first().as_str()).shard else {
            return Some(Permit::default());
        };

        let own = self.lanes.enter(shard, lane).await?;
        let yielding = if self.lanes.must_yield(shard, lane) {
            Some(self.lanes.enter(shard, Lane::Yielding).await?)
        } else {
            None
        };

        Some(Permit {
            own: Some(own),
            yielding: yielding.map(Box::new),
        })
    }

    /// Returns the outage that blocks a request, if there is one. An acquisition needs the shards
    /// of all its keys. A release is useful as long as one of the shards is up.
    pub(crate) fn outage(&self, keys: &Keys, lane: Lane) -> Option<Outage> {
        let mut outages = keys
            .iter()
            .enumerate()
            .map(|(index, key)| self.breaker.outage(key, index));

        if lane.frees_locks() {
            outages.reduce(Option::and).flatten()
        } else {
            outages.find_map(|outage| outage)
        }
    }
}
