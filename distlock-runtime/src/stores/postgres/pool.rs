//! The connections of one Tokio runtime.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, sleep};

use super::batch::Batches;
use super::connection::Connection;
use crate::clock::Time;
use crate::gauge::{Counted, Gauge};
use crate::store::{OwnedLock, Renewed};
use crate::stores::Result;
use crate::stores::downloads::Downloads;
use crate::sync::Mutex;

/// After this time, an idle connection is closed, unless it is the pool's last.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// How often idle connections are looked at.
pub(super) const IDLE_CHECK: Duration = Duration::from_secs(2);

/// What came of the renewal of each lock, in their order, unless the whole statement has failed.
pub(super) type Renewals = Result<Vec<Result<Renewed>>>;

pub(super) struct Pool {
    /// Whoever uses or opens a connection has a slot.
    pub(super) slots: Arc<Semaphore>,
    /// In the watchdog's pool, all but renewals need one of these, too. There is one fewer than
    /// slots.
    pub(super) unreserved: Option<Arc<Semaphore>>,
    /// The connections that are open or being opened.
    pub(super) connections: Gauge,
    pub(super) established: Gauge,
    /// While the pool may not grow, it has more slots than connections. This keeps their holders in
    /// FIFO order.
    pub(super) turn: tokio::sync::Mutex<()>,
    pub(super) returned: Notify,
    pub(super) batches: Batches,
    pub(super) downloads: Downloads,
    /// The renewals that wait for a connection.
    pub(super) renewals: Mutex<Vec<(Vec<OwnedLock>, oneshot::Sender<Renewals>)>>,
    pub(super) renewals_in_flight: Gauge,
    /// Until when the pool doesn't grow.
    backoff: Mutex<Time>,
    must_close: AtomicBool,
    /// The last one is used first, so that the others can time out.
    idle: Mutex<Vec<(Arc<Tracked>, Instant)>>,
}

pub(super) struct Tracked {
    pub(super) connection: Connection,
    pub(super) _counted: [Counted; 2],
}

/// A connection that returns to its pool when it is dropped.
pub(super) struct Pooled {
    open: Arc<Tracked>,
    pool: Arc<Pool>,
    /// While this is set, the connection is unfit for others.
    pub(super) is_in_transaction: bool,
    pub(super) unreserved: Option<OwnedSemaphorePermit>,
    _slot: OwnedSemaphorePermit,
}

impl Pool {
    pub(super) fn new(size: usize, reserves_one: bool) -> Pool {
        let semaphore = |permits| Arc::new(Semaphore::new(permits));
        Pool {
            slots: semaphore(size),
            unreserved: reserves_one.then(|| semaphore(size - 1)),
            connections: Gauge::default(),
            established: Gauge::default(),
            turn: tokio::sync::Mutex::default(),
            returned: Notify::new(),
            batches: Batches::default(),
            downloads: Downloads::default(),
            renewals: Mutex::default(),
            renewals_in_flight: Gauge::default(),
            backoff: Mutex::default(),
            must_close: false.into(),
            idle: Mutex::default(),
        }
    }

    pub(super) fn lend(self: &Arc<Self>, open: Arc<Tracked>, slot: OwnedSemaphorePermit) -> Pooled {
        Pooled {
            open,
            pool: self.clone(),
            is_in_transaction: false,
            unreserved: None,
            _slot: slot,
        }
    }

    /// Takes an idle connection that works.
    pub(super) async fn reuse(&self) -> Option<Arc<Tracked>> {
        loop {
            // A failover or a NAT silences all connections at once. To try one after the other
            // would take longer than a lease.
            for (open, _) in &*self.idle.lock() {
                open.connection.ping_if_suspect();
            }
            let (open, _) = self.idle.lock().pop()?;
            if open.connection.is_reusable().await {
                return Some(open);
            }
        }
    }

    pub(super) async fn reap_idle(self: Arc<Self>) {
        loop {
            sleep(IDLE_CHECK).await;
            let mut idle = self.idle.lock();
            idle.retain(|(open, _)| !open.connection.is_closed());
            let old = idle
                .iter()
                .take_while(|(_, since)| since.elapsed() >= IDLE_TIMEOUT)
                .count();
            let spare = self.connections.get().saturating_sub(1);
            idle.drain(..old.min(spare));
        }
    }

    /// Stops growing for a while.
    pub(super) fn back_off(&self, time: Duration) {
        *self.backoff.lock() = Time::after(time);
    }

    pub(super) fn is_connecting(&self) -> bool {
        self.connections.get() > self.established.get()
    }

    pub(super) fn may_grow(&self) -> bool {
        self.connections.get() == 0 || Time::now() >= *self.backoff.lock()
    }

    /// Closes an idle connection, or else the next one that returns.
    pub(super) fn close_one(&self) {
        self.must_close
            .store(self.idle.lock().pop().is_none(), Ordering::Relaxed);
    }
}

impl Deref for Pooled {
    type Target = Connection;

    fn deref(&self) -> &Connection {
        &self.open.connection
    }
}

impl Drop for Pooled {
    fn drop(&mut self) {
        if !self.pool.must_close.swap(false, Ordering::Relaxed) && !self.is_in_transaction {
            self.pool
                .idle
                .lock()
                .push((self.open.clone(), Instant::now()));
            self.pool.returned.notify_waiters();
        }
    }
}
