//! Admission control: decides when a request may go to the store.
//!
//! Each shard has a circuit breaker, and limits on its requests in flight. Renewals and the
//! releases of running calls bypass both, so they never queue behind more than a few acquisitions.
//! Only a release with a long result waits for its turn.

mod waiter;
mod breaker;
mod lanes;

use std::sync::Arc;
use std::time::Duration;

use tokio::runtime::Handle;

use self::breaker::Breaker;
pub(crate) use self::breaker::Outage;
pub(crate) use self::lanes::Lane;
use self::lanes::{Lanes, Slot};
use crate::events::FailureLog;
use crate::key::Keys;
use crate::request::Request;
use crate::store::Store;

pub(crate) struct Admission {
    pub(crate) breaker: Arc<Breaker>,
    lanes: Arc<Lanes>,
    store: Arc<dyn Store>,
}

/// Allows one request. Keep it until the request has ended.
#[derive(Default)]
pub(crate) struct Permit {
    _slots: [Option<Slot>; 2],
}

impl Admission {
    /// `timeout` is the lock manager's command timeout.
    pub(crate) fn new(store: Arc<dyn Store>, timeout: Duration, log: Arc<FailureLog>) -> Admission {
        let lanes = Arc::new(Lanes::new(timeout));
        Admission {
            breaker: Arc::new(Breaker::new(store.clone(), timeout, lanes.clone(), log)),
            lanes,
            store,
        }
    }

    /// Sets the runtime of probes and timers.
    pub(crate) fn run_on(&self, runtime: &Handle) {
        let _ = self.lanes.runtime.set(runtime.clone());
    }

    /// Admits a request if that needs no waiting.
    pub(crate) fn try_admit(&self, keys: &Keys, lane: Lane) -> Option<Permit> {
        let Some(shard) = self.store.shard(keys.first().as_str()) else {
            return Some(Permit::default());
        };
        if self.outage(keys, lane).is_some() || self.lanes.must_yield(shard, lane) {
            return None;
        }
        Some(Permit {
            _slots: [Some(self.lanes.try_enter(shard, lane)?), None],
        })
    }

    /// Waits for a free slot, in FIFO order.
    ///
    /// # Errors
    ///
    /// As soon as the store is known to be down.
    pub(crate) async fn admit(&self, keys: &Keys, lane: Lane) -> Result<Permit, Outage> {
        let mut permit = None;
        loop {
            if let Some(outage) = self.outage(keys, lane) {
                return Err(outage);
            }
            match permit {
                Some(permit) => return Ok(permit),
                None => permit = self.enter(keys, lane).await,
            }
        }
    }

    /// Does the same, but waits out outages, and tells `on_outage` of each.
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

    /// Returns `None` if the lane is reset meanwhile.
    async fn enter(&self, keys: &Keys, lane: Lane) -> Option<Permit> {
        let Some(shard) = self.store.shard(keys.first().as_str()) else {
            return Some(Permit::default());
        };
        let own = self.lanes.enter(shard, lane).await?;
        let yielding = if self.lanes.must_yield(shard, lane) {
            Some(self.lanes.enter(shard, Lane::Yielding).await?)
        } else {
            None
        };
        Some(Permit {
            _slots: [Some(own), yielding],
        })
    }

    /// An acquisition needs the shards of all its keys. A release is useful while one of them is
    /// up.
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
