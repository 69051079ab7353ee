//! The connections to one server: one for each Tokio runtime that asks.
//!
//! A task of the runtime that opened a connection drives it. If that runtime ended or was blocked,
//! callers on other runtimes would fail or hang with it. Above all, renewals must not wait for
//! anybody.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::runtime::{self, Handle};
use tokio::sync::watch;
use tokio::task::AbortHandle;

use super::connection::Connection;
use super::connector::Connector;
use crate::store::StoreError;
use crate::stores::Result;
use crate::stores::net::reconnect::{Reconnect, runtime};
use crate::stores::redis::protocol::errors::not_connected_within;
use crate::sync::RwLock;

/// The connections to one server.
pub(crate) struct Pool {
    pub(crate) connector: Connector,
    slots: RwLock<Vec<Slot>>,
}

/// The place of one runtime's connection.
struct Slot {
    /// Each slot has its own number, even if two threads make one for the same runtime.
    number: u64,
    id: runtime::Id,
    attempt: Reconnect<Connection>,
    /// The task that removes the slot when its runtime ends. Until then it looks out for failovers.
    watcher: AbortHandle,
}

/// An attempt to connect. It has an outcome once it is over.
type Connecting = watch::Receiver<Option<Result<Arc<Connection>>>>;

impl Pool {
    pub(crate) fn new(connector: Connector) -> Arc<Pool> {
        Arc::new(Pool {
            connector,
            slots: RwLock::default(),
        })
    }

    /// Returns the running runtime's connection. If none works, it opens one, and waits for that
    /// within `timeout`. With the whole connect timeout, it waits for as long as the server keeps
    /// answering.
    ///
    /// # Errors
    ///
    /// If it fails, nothing was sent.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the attempt to connect goes on, and the next caller joins it.
    pub(crate) async fn get(self: &Arc<Self>, timeout: Duration) -> Result<Arc<Connection>> {
        match self.with_attempt(Reconnect::connection) {
            Some(connection) => Ok(connection),
            // The future is in a box, because it is larger than what each command should carry.
            None => Box::pin(self.connect(timeout)).await,
        }
    }

    /// Whether the running runtime has a connection that works.
    pub(crate) fn is_ready(&self) -> bool {
        self.with_attempt(Reconnect::connection).is_some()
    }

    /// Why the running runtime has no connection, if the last attempt failed.
    pub(crate) fn last_error(&self) -> Option<StoreError> {
        self.with_attempt(Reconnect::failure)
    }

    /// Begins to open a connection for the running runtime, unless one works or is being opened.
    pub(crate) fn begin(self: &Arc<Self>) {
        if self.with_attempt(Reconnect::current).is_none()
            && let Ok(runtime) = Handle::try_current()
        {
            // Callers that need the connection join the attempt later.
            self.join_attempt(&runtime);
        }
    }

    /// Looks at the running runtime's latest attempt to connect.
    fn with_attempt<T>(&self, look: impl FnOnce(&Reconnect<Connection>) -> Option<T>) -> Option<T> {
        let id = Handle::try_current().ok()?.id();
        look(&self.slots.read().iter().find(|slot| slot.id == id)?.attempt)
    }

    async fn connect(self: &Arc<Self>, timeout: Duration) -> Result<Arc<Connection>> {
        let address = &self.connector.endpoint.address;
        let ended = || {
            StoreError::transient(format!(
                "the runtime ended while it was connecting to {address}"
            ))
        };
        let mut attempt = self.join_attempt(&runtime()?).ok_or_else(ended)?;
        // The attempt knows whether the server is silent, and then ends by itself.
        let limit = if timeout < self.connector.connect_timeout() {
            timeout
        } else {
            Duration::MAX
        };
        match tokio::time::timeout(limit, attempt.wait_for(Option::is_some)).await {
            Ok(Ok(outcome)) => outcome.clone().ok_or_else(ended)?,
            Ok(Err(_)) => Err(ended()),
            Err(_) => Err(not_connected_within(timeout, address)),
        }
    }

    /// Joins the attempt that is under way, or begins one. There is one attempt at a time, for all
    /// callers. Nothing if the runtime is ending.
    fn join_attempt(self: &Arc<Self>, runtime: &Handle) -> Option<Connecting> {
        self.ensure_slot(runtime);
        let mut slots = self.slots.write();
        let slot = slots.iter_mut().find(|slot| slot.id == runtime.id())?;
        let again = slot.attempt.has_begun();
        let (attempt, sender) = slot.attempt.join();
        if let Some(sender) = sender {
            let pool = self.clone();
            runtime.spawn(
                async move { sender.send_replace(Some(pool.connector.connect(again).await)) },
            );
        }
        Some(attempt)
    }

    fn ensure_slot(self: &Arc<Self>, runtime: &Handle) {
        let has_one = |slots: &[Slot]| slots.iter().any(|slot| slot.id == runtime.id());
        if has_one(&self.slots.read()) {
            return;
        }
        // The slot is made before the lock is taken. A runtime that is ending drops the watcher at
        // once, which takes the lock itself.
        let slot = Slot::new(runtime, self);
        let mut slots = self.slots.write();
        // Another thread of the same runtime may have been faster.
        if !slot.watcher.is_finished() && !has_one(&slots) {
            slots.push(slot);
        }
    }
}

impl Slot {
    fn new(runtime: &Handle, pool: &Arc<Pool>) -> Slot {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let remover = SlotRemover {
            pool: Arc::downgrade(pool),
            number,
        };
        let connector = pool.connector.clone();
        let watcher = runtime.spawn(async move {
            let _remover = remover;
            connector.watch().await;
        });
        Slot {
            number,
            id: runtime.id(),
            attempt: Reconnect::new(),
            watcher: watcher.abort_handle(),
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.watcher.abort();
    }
}

/// Removes a runtime's slot when it is dropped. A runtime that ends drops all its tasks.
struct SlotRemover {
    pool: Weak<Pool>,
    number: u64,
}

impl Drop for SlotRemover {
    fn drop(&mut self) {
        let Some(pool) = self.pool.upgrade() else {
            return;
        };
        let left: Vec<_> = pool
            .slots
            .write()
            .extract_if(.., |slot| slot.number == self.number)
            .collect();
        // The slot is dropped after the lock, because its destructors may take the lock again.
        drop(left);
    }
}
