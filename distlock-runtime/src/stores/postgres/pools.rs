//! The connections of a store: a pool for each Tokio runtime that asks. If a runtime is blocked or
//! ends, the others go on.
//!
//! If the server refuses a connection, that pool stops growing for a while, and requests queue for
//! its open connections. For a pool without any, and for a renewal that has waited, another pool
//! gives one up.

use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::runtime;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::errors::{is_connection_limit, is_lock_timeout};
use super::limits::{LOCK_TIMEOUT, Limits, RENEWAL_LOCK_TIMEOUT};
use super::pool::{IDLE_CHECK, Pool, Pooled, Tracked};
use super::queries::{Query, Rows, Values};
use super::target::Target;
use crate::store::StoreError;
use crate::stores::Result;
use crate::stores::net::link::Task;
use crate::stores::net::reconnect;
use crate::sync::RwLock;
use crate::task;

/// For how long a pool doesn't grow after the server's limit was reached.
const BACKOFF: Duration = Duration::from_secs(3);

/// How long a renewal queues before it insists on a new connection.
const MAX_RENEWAL_WAIT: Duration = Duration::from_millis(100);

/// How long the server may take to notice that a connection was closed.
const CLOSE_DELAY: Duration = Duration::from_millis(20);

pub(super) struct Pools {
    pub(super) target: Arc<Target>,
    pub(super) size: usize,
    by_runtime: RwLock<Vec<RuntimePool>>,
    /// The listener for notifications subscribes to this. Waiters can do without it.
    pub(super) evict_listener: watch::Sender<()>,
}

struct RuntimePool {
    id: runtime::Id,
    /// A task of the runtime owns it, so it's gone when the runtime has ended. Another runtime may
    /// get the same id then.
    pool: Weak<Pool>,
    _task: Task,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// May use the reserved connection.
    Renewal,
    Other,
}

impl Pools {
    pub(super) fn new(target: Target, size: usize) -> Pools {
        Pools {
            target: Arc::new(target),
            size,
            by_runtime: RwLock::default(),
            evict_listener: watch::Sender::default(),
        }
    }

    /// Sends a query that may be repeated. If its connection turns out to be closed, it is sent
    /// once more.
    pub(super) async fn query(
        &self,
        purpose: Purpose,
        query: &Query,
        values: Values<'_>,
        time: Duration,
    ) -> Rows {
        let send = async || match purpose {
            Purpose::Renewal => {
                let limits = Limits {
                    time,
                    lock_timeout: RENEWAL_LOCK_TIMEOUT,
                };
                self.get(purpose).await?.ask(query, values, limits).await
            }
            Purpose::Other => self.query_alone(query, values, Limits::within(time)).await,
        };
        match send().await {
            Err(error) if error.is_interrupted() => {
                send().await.map_err(StoreError::after_unanswered)
            }
            rows => rows,
        }
    }

    /// Sends a query by itself. While a row is locked, the query is repeated in turn with the
    /// others that are blocked. So together they use one connection, and each keeps its other rows
    /// only for a moment.
    pub(super) async fn query_alone(
        &self,
        query: &Query,
        values: Values<'_>,
        mut limits: Limits,
    ) -> Rows {
        let pool = self.pool()?;
        let deadline = Instant::now() + limits.time;
        let mut turn = None;
        loop {
            let rows = self
                .get(Purpose::Other)
                .await?
                .ask(query, values, limits)
                .await;
            drop(turn.take());
            if !rows.as_ref().is_err_and(is_lock_timeout)
                || Instant::now() + LOCK_TIMEOUT >= deadline
            {
                return rows;
            }
            let Ok(ours) = timeout_at(deadline, pool.batches.blocked.lock()).await else {
                return rows;
            };
            turn = Some(ours);
            limits.lock_timeout = LOCK_TIMEOUT;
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
    /// If the future is dropped while it connects, that goes on, and the next caller gets the
    /// connection.
    pub(super) async fn get(&self, purpose: Purpose) -> Result<Pooled> {
        let pool = self.pool()?;
        let deadline = Instant::now() + self.target.connect_timeout;
        let unreserved = match &pool.unreserved {
            Some(permits) if purpose != Purpose::Renewal => {
                Some(self.permit(permits, deadline).await?)
            }
            _ => None,
        };
        let slot = self.permit(&pool.slots, deadline).await?;
        let idle = if pool.may_grow() {
            pool.reuse().await
        } else {
            None
        };
        let mut pooled = match idle {
            Some(open) => pool.lend(open, slot),
            None => Box::pin(self.open_or_queue(&pool, slot, purpose, deadline)).await?,
        };
        pooled.unreserved = unreserved;
        Ok(pooled)
    }

    async fn open_or_queue(
        &self,
        pool: &Arc<Pool>,
        mut slot: OwnedSemaphorePermit,
        purpose: Purpose,
        deadline: Instant,
    ) -> Result<Pooled> {
        let mut turn = None;
        let mut is_urgent = false;
        let mut failure = None;
        loop {
            if turn.is_none() && purpose != Purpose::Renewal && !pool.may_grow() {
                let Ok(ours) = timeout_at(deadline, pool.turn.lock()).await else {
                    break;
                };
                turn = Some(ours);
            }
            let returned = pool.returned.notified();
            if let Some(open) = pool.reuse().await {
                return Ok(pool.lend(open, slot));
            }
            if is_urgent || pool.may_grow() {
                drop(turn.take());
                let error;
                (error, slot) = match self.open(pool, slot).await? {
                    Ok(pooled) => return Ok(pooled),
                    Err(failed) => failed,
                };
                // At the limit, a connect that is under way may be the one that succeeds. Any other
                // error awaits it, too.
                let is_full = is_connection_limit(&error);
                let usable = if is_full {
                    &pool.connections
                } else {
                    &pool.established
                };
                let is_empty = usable.get() == 0;
                is_urgent = (is_urgent || is_empty) && is_full && self.make_room(pool).await;
                if is_empty && !is_urgent {
                    return Err(error);
                }
                failure = Some(error);
            } else {
                is_urgent = timeout(MAX_RENEWAL_WAIT, returned).await.is_err()
                    && purpose == Purpose::Renewal;
            }
            if Instant::now() >= deadline {
                break;
            }
        }
        Err(failure.unwrap_or_else(|| self.busy()))
    }

    async fn permit(
        &self,
        semaphore: &Arc<Semaphore>,
        deadline: Instant,
    ) -> Result<OwnedSemaphorePermit> {
        match timeout_at(deadline, semaphore.clone().acquire_owned()).await {
            Ok(Ok(permit)) => Ok(permit),
            _ => Err(self.busy()),
        }
    }

    fn busy(&self) -> StoreError {
        StoreError::transient(format!(
            "all connections to {} are busy: the server is slow, or `pool_size` too small",
            self.target.address()
        ))
    }

    /// Runs on the watchdog. It replaces a closed connection before others can take the server's
    /// last one.
    pub(super) async fn stay_connected(&self) {
        loop {
            sleep(2 * IDLE_CHECK).await;
            if self.pool().is_ok_and(|pool| pool.connections.get() == 0) {
                let _ = self.get(Purpose::Renewal).await;
            }
        }
    }

    /// If the connect fails, the slot comes back.
    async fn open(
        &self,
        pool: &Arc<Pool>,
        slot: OwnedSemaphorePermit,
    ) -> Result<Result<Pooled, (StoreError, OwnedSemaphorePermit)>> {
        let target = self.target.clone();
        let pool = pool.clone();
        let counted = pool.connections.count();
        let opening = tokio::spawn(async move {
            match target.connect().await {
                Ok(connection) => Ok(pool.lend(
                    Arc::new(Tracked {
                        connection,
                        _counted: [counted, pool.established.count()],
                    }),
                    slot,
                )),
                Err(error) => {
                    drop(counted);
                    if is_connection_limit(&error) {
                        pool.back_off(BACKOFF);
                    } else if pool.established.get() > 0 {
                        pool.back_off(BACKOFF / 6);
                    }
                    Err((error, slot))
                }
            }
        });
        opening
            .await
            .map_err(|_| StoreError::transient("the runtime ended while it was connecting"))
    }

    /// Has another pool close a spare connection, or else the listener its own. Returns whether
    /// there was one.
    async fn make_room(&self, needy: &Arc<Pool>) -> bool {
        let pools: Vec<_> = self
            .by_runtime
            .read()
            .iter()
            .filter_map(|known| known.pool.upgrade())
            .collect();
        let others = pools.into_iter().filter(|pool| !Arc::ptr_eq(pool, needy));
        match others
            .max_by_key(|pool| pool.connections.get())
            .filter(|pool| pool.connections.get() > 1)
        {
            Some(donor) => {
                donor.back_off(BACKOFF);
                donor.close_one();
            }
            None if self.evict_listener.send(()).is_ok() => {}
            None => return false,
        }
        sleep(CLOSE_DELAY).await;
        true
    }

    pub(super) fn pool(&self) -> Result<Arc<Pool>> {
        let runtime = reconnect::runtime()?;
        let known = |pools: &[RuntimePool]| {
            pools
                .iter()
                .filter(|known| known.id == runtime.id())
                .find_map(|known| known.pool.upgrade())
        };
        if let Some(pool) = known(&self.by_runtime.read()) {
            return Ok(pool);
        }
        let mut pools = self.by_runtime.write();
        // Another thread of the same runtime may have been faster.
        Ok(known(&pools).unwrap_or_else(|| {
            let size = if task::is_watchdog() {
                (self.size / 2).max(2)
            } else {
                self.size
            };
            let pool = Arc::new(Pool::new(size, task::is_watchdog()));
            let task = Task::of(&runtime.spawn(pool.clone().reap_idle()));
            pools.retain(|known| known.pool.strong_count() > 0);
            pools.push(RuntimePool {
                id: runtime.id(),
                pool: Arc::downgrade(&pool),
                _task: task,
            });
            pool
        }))
    }
}
