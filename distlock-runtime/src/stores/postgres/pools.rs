//! The connections of a store: a pool for each Tokio runtime that asks. If a runtime is blocked or ends, the others go on.
//!
//! If the server refuses a connection, the pools stop growing for a while, and requests queue for the open connections.

use std::sync::{Arc, PoisonError, RwLock, Weak};
use std::time::Duration;

use tokio::runtime::{self, Handle};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_postgres::Row;
use tokio_postgres::types::ToSql;

use super::errors::is_connection_limit;
use super::pool::{Open, Pool, Pooled};
use super::queries::Query;
use super::target::Target;
use crate::store::StoreError;
use crate::stores::wakeups::Wakeups;
use crate::task;

/// For how long the pools don't grow after a refusal.
const BACKOFF: Duration = Duration::from_secs(3);

/// How often idle connections are looked at.
const UPKEEP: Duration = Duration::from_secs(2);

/// How long the server may take to notice that a connection was closed.
const CLOSING: Duration = Duration::from_millis(20);

pub(super) struct Pools {
    pub(super) target: Arc<Target>,
    pub(super) size: usize,
    wakeups: Arc<Wakeups>,
    by_runtime: RwLock<Vec<OfRuntime>>,
    /// Until when only a pool without any connection opens one.
    backoff: watch::Sender<Option<Instant>>,
}

struct OfRuntime {
    id: runtime::Id,
    /// A task of the runtime owns it, so it's gone when the runtime has ended. Another runtime may get the same id then.
    pool: Weak<Pool>,
    task: AbortHandle,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// May use the reserved connection.
    Renewal,
    Other,
}

impl Pools {
    pub(super) fn new(target: Target, size: usize, wakeups: Arc<Wakeups>) -> Pools {
        Pools {
            target: Arc::new(target),
            size,
            wakeups,
            by_runtime: RwLock::default(),
            backoff: watch::Sender::default(),
        }
    }

    /// Sends a query that may be repeated. If its connection turns out to be closed, it is sent once more.
    pub(super) async fn query(
        &self,
        purpose: Purpose,
        query: &Query,
        values: &[&(dyn ToSql + Sync)],
        time: Duration,
    ) -> Result<Vec<Row>, StoreError> {
        let send = || async { self.get(purpose).await?.ask(query, values, time).await };
        match send().await {
            Err(error) if error.is_interrupted() => send().await.map_err(StoreError::after_unanswered),
            rows => rows,
        }
    }

    /// Returns a connection of the running runtime that nobody else uses.
    ///
    /// # Errors
    ///
    /// If it fails, nothing was sent.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped while it connects, that goes on, and the next caller gets the connection.
    pub(super) async fn get(&self, purpose: Purpose) -> Result<Pooled, StoreError> {
        let (pool, deadline) = (self.pool()?, Instant::now() + self.target.connect_timeout);
        let busy =
            || StoreError::transient(format!("all connections to {} are busy; see `pool_size`", self.target.address()));
        let unreserved = match pool.unreserved.as_ref().filter(|_| purpose != Purpose::Renewal) {
            Some(unreserved) => Some(take(unreserved, deadline).await.ok_or_else(busy)?),
            None => None,
        };
        let mut refusal = None;
        let mut pooled = loop {
            let Some(slot) = take(&pool.slots, deadline).await else { return Err(refusal.unwrap_or_else(busy)) };
            if let Some(open) = pool.reuse().await {
                break pool.lend(open, slot);
            }
            let backoff = *self.backoff.borrow();
            if let Some(until) = backoff.filter(|until| Instant::now() < *until && pool.connections.get() > 0) {
                self.set_aside(slot, until);
                continue;
            }
            match self.open(&pool, slot).await {
                Ok(pooled) => break pooled,
                Err(error) if Box::pin(self.has_alternative(&pool, &error, deadline)).await => refusal = Some(error),
                Err(error) => return Err(error),
            }
        };
        pooled.unreserved = unreserved;
        Ok(pooled)
    }

    /// Runs on the watchdog. It replaces a closed connection before others can take the server's last one.
    pub(super) async fn stay_connected(&self) {
        loop {
            sleep(2 * UPKEEP).await;
            if self.pool().is_ok_and(|pool| pool.connections.get() == 0) {
                drop(self.get(Purpose::Renewal).await);
            }
        }
    }

    async fn open(&self, pool: &Arc<Pool>, slot: OwnedSemaphorePermit) -> Result<Pooled, StoreError> {
        let (target, wakeups, backoff) = (self.target.clone(), self.wakeups.clone(), self.backoff.clone());
        let (pool, counted) = (pool.clone(), pool.connections.count());
        let opening = tokio::spawn(async move {
            let connection = target.connect(&wakeups).await;
            backoff.send_replace(connection.is_err().then(|| Instant::now() + BACKOFF));
            Ok(pool.lend(Arc::new(Open { connection: connection?, _counted: counted }), slot))
        });
        opening.await.map_err(|_| StoreError::transient("the runtime ended while it was connecting"))?
    }

    /// Takes a slot that has no connection out of use, so that its caller can queue for one that has.
    fn set_aside(&self, slot: OwnedSemaphorePermit, until: Instant) {
        let mut backoff = self.backoff.subscribe();
        tokio::spawn(async move {
            drop(timeout_at(until, backoff.wait_for(Option::is_none)).await);
            drop(slot);
        });
    }

    /// Whether a request can go on after a failed connect: its pool has other connections, or another pool gives one up.
    async fn has_alternative(&self, pool: &Pool, error: &StoreError, deadline: Instant) -> bool {
        if pool.connections.get() > 0 || !is_connection_limit(error) {
            return pool.connections.get() > 0 && Instant::now() < deadline;
        }
        let Some(largest) = self.largest() else { return false };
        timeout_at(deadline, largest.close_one()).await == Ok(true)
            && timeout_at(deadline, sleep(CLOSING)).await.is_ok()
    }

    fn largest(&self) -> Option<Arc<Pool>> {
        let pools = self.by_runtime.read().unwrap_or_else(PoisonError::into_inner);
        pools.iter().filter_map(|known| known.pool.upgrade()).max_by_key(|pool| pool.connections.get())
    }

    fn pool(&self) -> Result<Arc<Pool>, StoreError> {
        let none = |_| StoreError::permanent("no Tokio runtime is running here; one with I/O and time is needed");
        let runtime = Handle::try_current().map_err(none)?;
        let known = |pools: &[OfRuntime]| {
            pools.iter().filter(|known| known.id == runtime.id()).find_map(|known| known.pool.upgrade())
        };
        if let Some(pool) = known(&self.by_runtime.read().unwrap_or_else(PoisonError::into_inner)) {
            return Ok(pool);
        }
        let mut pools = self.by_runtime.write().unwrap_or_else(PoisonError::into_inner);
        // Another thread of the same runtime may have been faster.
        Ok(known(&pools).unwrap_or_else(|| {
            let size = if task::is_watchdog() { (self.size / 2).max(2) } else { self.size };
            let pool = Arc::new(Pool::new(size, task::is_watchdog()));
            let task = runtime.spawn(keep_shrinking(pool.clone())).abort_handle();
            pools.retain(|known| known.pool.strong_count() > 0);
            pools.push(OfRuntime { id: runtime.id(), pool: Arc::downgrade(&pool), task });
            pool
        }))
    }
}

async fn take(semaphore: &Arc<Semaphore>, deadline: Instant) -> Option<OwnedSemaphorePermit> {
    timeout_at(deadline, semaphore.clone().acquire_owned()).await.ok()?.ok()
}

async fn keep_shrinking(pool: Arc<Pool>) {
    loop {
        sleep(UPKEEP).await;
        pool.shrink();
    }
}

impl Drop for OfRuntime {
    fn drop(&mut self) {
        self.task.abort();
    }
}
