//! Keeps the watchdog connected while locks are held.
//!
//! If a renewal had to open a connection, it might find that the server is full. While no locks are
//! held, closed connections aren't reopened, so that the server can go to sleep.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use tokio::time::sleep;

use super::pool::IDLE_CHECK;
use super::pools::{Pools, Purpose};
use crate::base::erased::boxed;
use crate::builtin::Result;
use crate::builtin::leases::Leases;
use crate::builtin::net::link::Task;

impl Pools {
    /// Connects the watchdog if it has no connection. Every acquisition does this first, so that
    /// work never starts under a lock that can't be renewed.
    pub(crate) async fn connect_watchdog(self: &Arc<Self>) -> Result<()> {
        for pool in self.runtimes.disconnected_watchdogs() {
            // Connect in a task on the watchdog's runtime. Otherwise, a caller whose runtime is
            // blocked would hold on to a slot in the watchdog's pool.
            let pools = self.clone();
            let connect = async move { pools.get(Purpose::Other).await.map(drop) };
            let task = pool.runtime.spawn(boxed(connect));
            let _cancel_on_drop = Task::of(&task);

            // Ignore a cancelled task, because a watchdog that has stopped doesn't need a
            // connection.
            task.await.unwrap_or(Ok(()))?;
        }
        Ok(())
    }

    /// Closes the idle connections after a call has hit the server's connection limit, unless we
    /// hold any locks.
    ///
    /// A process needs two connections: one for the call and one for the watchdog. If processes
    /// that wake up together each kept just one, they could block each other.
    pub(crate) fn yield_connections(&self, leases: &Leases) {
        if leases.any() {
            return;
        }

        self.is_yielding.store(true, Ordering::Relaxed);
        self.close_idle();
    }

    /// Stops closing idle connections, because a new request needs them.
    pub(crate) fn stop_yielding(&self) {
        self.is_yielding.store(false, Ordering::Relaxed);
    }

    fn close_idle(&self) {
        for pool in self.runtimes.all() {
            pool.close_idle();
        }
    }

    /// Reconnects the watchdog while any locks are held, before other clients can take the server's
    /// last connection. Runs on the watchdog, and never returns.
    pub(crate) async fn stay_connected(&self, leases: &Leases) {
        loop {
            sleep(2 * IDLE_CHECK).await;

            // After `yield_connections` closes the idle connections, the circuit breaker's ping
            // opens a new one. Close that connection too, so that other processes can connect.
            let holds_locks = leases.any();
            if !holds_locks && self.is_yielding.load(Ordering::Relaxed) {
                self.close_idle();
            }

            if holds_locks
                && let Ok(pool) = self.pool()
                && !pool.is_connected()
                && !pool.is_connecting()
            {
                // Ignore errors. The pool is still empty after a failure, so the next iteration
                // tries again.
                let _ = self.get(Purpose::Renewal).await;
            }
        }
    }
}
