//! The connections to one server, one for each Tokio runtime that uses it.
//!
//! A connection is driven by a task on the runtime that opened it. If runtimes shared a connection,
//! a runtime that is blocked or shut down would stall the others, and most importantly the
//! renewals.
//!
//! Each runtime has a [`Slot`] that holds its latest connection attempt. All callers on that
//! runtime share the attempt, and then share the connection for as long as it is usable. A task on
//! the runtime owns a guard, which removes the slot when the runtime shuts down.

use std::future::ready;
use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::Either;
use tokio::runtime::{self, Handle};
use tokio::sync::watch;
use tokio::task::AbortHandle;

use super::connection::Connection;
use super::connector::Connector;
use crate::base::clock::MAX_TIMER;
use crate::base::erased::boxed;
use crate::base::sync::RwLock;
use crate::base::task;
use crate::builtin::Result;
use crate::builtin::net::reconnect::{Reconnect, runtime};
use crate::builtin::redis::protocol::errors::not_connected_within;
use crate::store::StoreError;

/// The connections to one server.
pub(crate) struct Pool {
    pub(crate) connector: Connector,
    slots: RwLock<Vec<Slot>>,
}

/// One runtime's connection.
struct Slot {
    /// A unique ID for this slot. Two threads of a runtime may race to create its slot, and the
    /// losing slot's guard must not remove the winning slot.
    number: u64,
    id: runtime::Id,
    /// A handle to the runtime, if it belongs to a watchdog.
    watchdog: Option<Handle>,
    attempt: Reconnect<Connection>,
    /// The task that watches for failovers, and removes the slot when its runtime shuts down.
    watcher: AbortHandle,
}

/// An attempt to connect. The value is `None` until the attempt ends.
type Connecting = watch::Receiver<Option<Result<Arc<Connection>>>>;

impl Pool {
    pub(crate) fn new(connector: Connector) -> Arc<Pool> {
        Arc::new(Pool {
            connector,
            slots: RwLock::default(),
        })
    }

    /// Returns the current runtime's connection, connecting within `timeout` if it has no usable
    /// connection.
    ///
    /// `timeout` applies only if it is shorter than the connect timeout. Otherwise, this method
    /// waits for as long as the handshake makes progress.
    ///
    /// # Errors
    ///
    /// Fails if no connection can be opened. In that case, no command was sent.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the connection attempt continues, and the next caller joins it.
    pub(crate) fn get(
        self: &Arc<Self>,
        timeout: Duration,
    ) -> impl Future<Output = Result<Arc<Connection>>> {
        match self.ready() {
            Some(connection) => Either::Left(ready(Ok(connection))),
            None => Either::Right(boxed(self.connect(timeout))),
        }
    }

    /// The slow path of [`get`](Self::get).
    async fn connect(self: &Arc<Self>, timeout: Duration) -> Result<Arc<Connection>> {
        let connection = self.connect_on(runtime()?, timeout).await?;

        connection.ok_or_else(|| {
            let address = &self.connector.endpoint.address;
            StoreError::transient(format!(
                "the Tokio runtime shut down while connecting to {address}"
            ))
        })
    }

    /// Returns whether the connection of a watchdog was closed, as can happen after an idle period.
    pub(crate) fn has_disconnected_watchdog(&self) -> bool {
        self.slots.read().iter().any(Slot::is_disconnected_watchdog)
    }

    /// Reopens the watchdogs' connections. Otherwise, a caller could take the last connection that
    /// the server allows and start its work, leaving the watchdog unable to renew the lock.
    pub(crate) async fn reconnect_watchdog(self: &Arc<Self>, timeout: Duration) -> Result<()> {
        let watchdogs: Vec<_> = (self.slots.read().iter())
            .filter(|slot| slot.is_disconnected_watchdog())
            .filter_map(|slot| slot.watchdog.clone())
            .collect();

        for watchdog in watchdogs {
            // The caller's own connection was probably closed too, so start reopening it in
            // parallel.
            self.begin();

            // Ignore `None`. It means that a lock manager sharing this store stopped its watchdog
            // in the meantime, so the connection is no longer needed.
            boxed(self.connect_on(watchdog, timeout)).await?;
        }
        Ok(())
    }

    /// Returns `true` if the current runtime has a usable connection.
    pub(crate) fn is_ready(&self) -> bool {
        self.ready().is_some()
    }

    /// Returns the current runtime's connection, if it is usable.
    pub(crate) fn ready(&self) -> Option<Arc<Connection>> {
        self.with_attempt(Reconnect::connection)
    }

    /// Returns the error of the current runtime's latest attempt to connect, if it has failed.
    pub(crate) fn last_error(&self) -> Option<StoreError> {
        self.with_attempt(Reconnect::failure)
    }

    /// Starts to connect in the background, unless the current runtime has a usable connection or
    /// is opening one.
    pub(crate) fn begin(self: &Arc<Self>) {
        if self.with_attempt(Reconnect::current).is_none()
            && let Ok(runtime) = Handle::try_current()
        {
            // Callers that need the connection join the attempt later.
            self.join_attempt(&runtime);
        }
    }

    /// Passes the current runtime's latest connection attempt to the closure, and returns the
    /// closure's result.
    fn with_attempt<T>(&self, look: impl FnOnce(&Reconnect<Connection>) -> Option<T>) -> Option<T> {
        let id = Handle::try_current().ok()?.id();
        look(&self.slots.read().iter().find(|slot| slot.id == id)?.attempt)
    }

    /// Waits until `runtime` has a connection. Returns `None` if the runtime shuts down first.
    async fn connect_on(
        self: &Arc<Self>,
        runtime: Handle,
        timeout: Duration,
    ) -> Result<Option<Arc<Connection>>> {
        let Some(mut attempt) = self.join_attempt(&runtime) else {
            return Ok(None);
        };

        // Add our own timeout only if it is shorter than the connect timeout. The attempt enforces
        // the connect timeout itself, and can tell a silent server from a slow one.
        let limit = if timeout < self.connector.connect_timeout() {
            timeout
        } else {
            MAX_TIMER
        };
        match tokio::time::timeout(limit, attempt.wait_for(Option::is_some)).await {
            Ok(Ok(outcome)) => outcome.clone().transpose(),
            Ok(Err(_)) => Ok(None),
            Err(_) => Err(not_connected_within(
                timeout,
                &self.connector.endpoint.address,
            )),
        }
    }

    /// Returns the runtime's current attempt to connect, or starts one. Returns `None` if the
    /// runtime is shutting down.
    fn join_attempt(self: &Arc<Self>, runtime: &Handle) -> Option<Connecting> {
        self.ensure_slot(runtime);
        let mut slots = self.slots.write();
        let slot = slots.iter_mut().find(|slot| slot.id == runtime.id())?;

        let again = slot.attempt.has_begun();
        let (attempt, sender) = slot.attempt.join();
        if let Some(sender) = sender {
            let pool = self.clone();
            runtime.spawn(boxed(async move {
                sender.send_replace(Some(pool.connector.connect(again).await));
            }));
        }

        Some(attempt)
    }

    /// Adds a slot for the runtime, unless it has one or is shutting down.
    fn ensure_slot(self: &Arc<Self>, runtime: &Handle) {
        let has_one = |slots: &[Slot]| slots.iter().any(|slot| slot.id == runtime.id());
        if has_one(&self.slots.read()) {
            return;
        }

        // Create the slot before locking `slots`, to avoid a deadlock. If the runtime is shutting
        // down, `spawn` drops the slot's task immediately, and the task's guard also locks
        // `slots`.
        let slot = Slot::new(runtime, self);

        let mut slots = self.slots.write();
        // Another thread of the same runtime may have added a slot since the check above.
        if !slot.watcher.is_finished() && !has_one(&slots) {
            slots.push(slot);
        }
    }
}

impl Slot {
    fn new(runtime: &Handle, pool: &Arc<Pool>) -> Slot {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);

        // The guard is dropped with its task, when the runtime shuts down.
        let remover = DropGuard::new(Arc::downgrade(pool), move |pool| {
            let Some(pool) = pool.upgrade() else { return };
            let is_ours = |slot: &mut Slot| slot.number == number;
            let left: Vec<_> = pool.slots.write().extract_if(.., is_ours).collect();
            // Drop the slot after unlocking, because its destructors may take the lock again.
            drop(left);
        });

        let connector = pool.connector.clone();
        let watcher = runtime.spawn(boxed(async move {
            let _remover = remover;
            connector.watch().await;
        }));

        Slot {
            number,
            id: runtime.id(),
            watchdog: task::is_watchdog().then(|| runtime.clone()),
            attempt: Reconnect::new(),
            watcher: watcher.abort_handle(),
        }
    }

    fn is_disconnected_watchdog(&self) -> bool {
        self.watchdog.is_some() && self.attempt.connection().is_none()
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.watcher.abort();
    }
}
