//! The connection pool of one Tokio runtime. `pools` has the logic that opens connections.
//!
//! A semaphore limits the connections in use, and the idle ones are on a LIFO stack. A [`Pooled`]
//! connection returns to the stack even if its request was cancelled or has failed, so
//! [`Pool::reuse`] checks each connection before it is used again.

use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::runtime::Handle;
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

/// The idle time after which a connection is closed, unless it is the pool's last.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// How often idle connections are checked for that timeout.
pub(super) const IDLE_CHECK: Duration = Duration::from_secs(2);

/// The result of a statement of renewals: one result for each lock, in their order.
pub(super) type Renewals = Result<Vec<Result<Renewed>>>;

/// The connections of one runtime, and the requests that wait for them.
pub(super) struct Pool {
    /// The runtime that drives the connections.
    pub(super) runtime: Handle,
    /// One permit for each connection that is in use or being opened.
    pub(super) slots: Arc<Semaphore>,
    /// Only in the watchdog's pool: permits that all requests but renewals need, too. There is one
    /// fewer than `slots`, which reserves a connection for renewals.
    pub(super) unreserved: Option<Arc<Semaphore>>,
    /// Counts the connections that are open or being opened.
    pub(super) connections: Gauge,
    /// Counts the connections that are open.
    pub(super) established: Gauge,
    /// Keeps callers in FIFO order while the pool may not grow, and so has more slots than
    /// connections.
    pub(super) turn: tokio::sync::Mutex<()>,
    /// Notified when a connection becomes idle.
    pub(super) returned: Notify,
    pub(super) batches: Batches,
    pub(super) downloads: Downloads,
    /// The renewals that wait for a connection, with the channel to each caller.
    pub(super) renewals: Mutex<Vec<(Vec<OwnedLock>, oneshot::Sender<Renewals>)>>,
    pub(super) renewals_in_flight: Gauge,
    /// The time until which the pool doesn't grow.
    backoff: Mutex<Time>,
    /// Whether the next connection that returns is closed, to make room for another pool.
    must_close: AtomicBool,
    /// The idle connections, each with the time of its return. The newest is used first, so that
    /// the others can time out.
    idle: Mutex<Vec<(Arc<Tracked>, Instant)>>,
}

/// A connection that counts in its pool's `connections` and `established` until it is dropped.
pub(super) struct Tracked {
    pub(super) connection: Connection,
    pub(super) _counted: [Counted; 2],
}

/// A connection that returns to its pool when it is dropped.
pub(super) struct Pooled {
    open: Arc<Tracked>,
    pool: Arc<Pool>,
    /// Whether a transaction is open. If so, the connection is closed on drop.
    pub(super) is_in_transaction: bool,
    pub(super) unreserved: Option<OwnedSemaphorePermit>,
    _slot: OwnedSemaphorePermit,
}

impl Pool {
    /// Makes an empty pool. With `reserves_one`, one of its `size` slots is only for renewals.
    pub(super) fn new(runtime: Handle, size: usize, reserves_one: bool) -> Pool {
        let semaphore = |permits| Arc::new(Semaphore::new(permits));
        Pool {
            runtime,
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

    /// Wraps a connection, so that it returns to this pool and frees `slot` on drop.
    pub(super) fn lend(self: &Arc<Self>, open: Arc<Tracked>, slot: OwnedSemaphorePermit) -> Pooled {
        Pooled {
            open,
            pool: self.clone(),
            is_in_transaction: false,
            unreserved: None,
            _slot: slot,
        }
    }

    /// Takes an idle connection that works, and closes those that turn out not to.
    pub(super) async fn reuse(&self) -> Option<Arc<Tracked>> {
        loop {
            // A failover or a NAT silences all connections at once, so ping them concurrently.
            // Trying one after the other would take longer than a lease.
            for (open, _) in &*self.idle.lock() {
                open.connection.ping_if_suspect();
            }

            let (open, _) = self.idle.lock().pop()?;
            if open.connection.is_reusable().await {
                return Some(open);
            }
        }
    }

    /// Waits until a connection returns and a slot is free for it, and takes both.
    pub(super) async fn next_returned(self: &Arc<Self>) -> Pooled {
        self.returned.notified().await;
        loop {
            // Register first, so that a return during the check of another connection counts.
            let returned = self.returned.notified();
            if let Ok(slot) = self.slots.clone().try_acquire_owned()
                && let Some(open) = self.reuse().await
            {
                return self.lend(open, slot);
            }
            returned.await;
        }
    }

    pub(super) fn has_waiting_renewals(&self) -> bool {
        let renewals = self.renewals.lock();
        renewals.iter().any(|(_, caller)| !caller.is_closed())
    }

    /// Periodically removes the idle connections that are closed or have timed out. Never returns.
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

    /// Keeps the pool from growing for `time`.
    pub(super) fn back_off(&self, time: Duration) {
        *self.backoff.lock() = Time::after(time);
    }

    pub(super) fn is_connecting(&self) -> bool {
        self.connections.get() > self.established.get()
    }

    /// Returns whether a new connection may be opened. An empty pool ignores the backoff.
    pub(super) fn may_grow(&self) -> bool {
        self.connections.get() == 0 || Time::now() >= *self.backoff.lock()
    }

    pub(super) fn close_idle(&self) {
        self.idle.lock().clear();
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
