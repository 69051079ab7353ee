//! The connections of a store: a pool for each Tokio runtime that asks. If a runtime is blocked or ends, the others go on.

use std::sync::{Arc, PoisonError, RwLock, Weak};

use deadpool::Runtime;
use deadpool::managed::{Manager, Metrics, Object, Pool, PoolError, RecycleError, RecycleResult};
use tokio::runtime::{self, Handle};
use tokio::task::AbortHandle;

use super::connection::Connection;
use super::target::Target;
use crate::store::StoreError;
use crate::stores::wakeups::Wakeups;

/// How many connections a pool has at most.
const MOST_CONNECTIONS: usize = 10;

pub(super) struct Pools {
    opener: Opener,
    by_runtime: RwLock<Vec<OfRuntime>>,
}

struct OfRuntime {
    id: runtime::Id,
    pool: Pool<Opener>,
    /// Belongs to a task of the runtime, so it's gone when the runtime has ended. Another runtime may get the same id then.
    alive: Weak<()>,
    task: AbortHandle,
}

#[derive(Clone)]
pub(super) struct Opener {
    pub(super) target: Arc<Target>,
    pub(super) wakeups: Arc<Wakeups>,
}

impl Manager for Opener {
    type Type = Connection;
    type Error = StoreError;

    async fn create(&self) -> Result<Connection, StoreError> {
        self.target.connect(&self.wakeups).await
    }

    async fn recycle(&self, connection: &mut Connection, _: &Metrics) -> RecycleResult<StoreError> {
        if connection.is_reusable().await {
            Ok(())
        } else {
            Err(RecycleError::message("it is closed, or doesn't answer"))
        }
    }
}

impl Pools {
    pub(super) fn new(opener: Opener) -> Pools {
        Pools { opener, by_runtime: RwLock::default() }
    }

    pub(super) fn opener(&self) -> &Opener {
        &self.opener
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
    pub(super) async fn get(&self) -> Result<Object<Opener>, StoreError> {
        let pool = self.pool()?;
        // A failover or a NAT silences all connections at once. To try one after the other would take longer than a lease.
        pool.retain(|idle, _| {
            idle.ping_if_suspect();
            true
        });
        let status = pool.status();
        let connection = if status.available > 0 || status.size >= status.max_size {
            pool.get().await
        } else {
            let ended = |_| StoreError::transient("the runtime ended while it was connecting");
            tokio::spawn(async move { pool.get().await }).await.map_err(ended)?
        };
        connection.map_err(|error| match error {
            PoolError::Backend(error) => error,
            PoolError::Timeout(_) => StoreError::transient(format!(
                "all {MOST_CONNECTIONS} connections to {} are busy",
                self.opener.target.address()
            )),
            error => StoreError::transient(error.to_string()),
        })
    }

    fn pool(&self) -> Result<Pool<Opener>, StoreError> {
        let none = |_| StoreError::permanent("no Tokio runtime is running here; one with I/O and time is needed");
        let runtime = Handle::try_current().map_err(none)?;
        let known = |pools: &[OfRuntime]| {
            let mut pools = pools.iter().filter(|pool| pool.id == runtime.id() && pool.alive.strong_count() > 0);
            pools.next().map(|known| known.pool.clone())
        };
        if let Some(pool) = known(&self.by_runtime.read().unwrap_or_else(PoisonError::into_inner)) {
            return Ok(pool);
        }
        let pool = Pool::builder(self.opener.clone())
            .max_size(MOST_CONNECTIONS)
            .wait_timeout(Some(self.opener.target.connect_timeout))
            .runtime(Runtime::Tokio1)
            .build();
        let pool = pool.map_err(|error| StoreError::permanent(error.to_string()))?;
        let life = Arc::new(());
        let alive = Arc::downgrade(&life);
        let task = runtime.spawn(async move {
            std::future::pending::<()>().await;
            drop(life);
        });
        let mut pools = self.by_runtime.write().unwrap_or_else(PoisonError::into_inner);
        // Another thread of the same runtime may have been faster.
        if let Some(pool) = known(&pools) {
            task.abort();
            return Ok(pool);
        }
        pools.retain(|pool| pool.alive.strong_count() > 0);
        pools.push(OfRuntime { id: runtime.id(), pool: pool.clone(), alive, task: task.abort_handle() });
        Ok(pool)
    }
}

impl Drop for OfRuntime {
    fn drop(&mut self) {
        self.task.abort();
    }
}
