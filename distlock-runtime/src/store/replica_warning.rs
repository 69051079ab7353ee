//! The warning that a `#[once]` function relies on asynchronous replicas.
//!
//! The store knows about the replicas, and the lock manager knows whether the application makes
//! at-most-once calls. Either may find out first, so the second one logs the warning.

use std::sync::atomic::{AtomicBool, Ordering};

use tokio::sync::Notify;
use tracing::warn;

use super::Finding;
use crate::base::sync::Mutex;

/// The state that a lock manager shares with its built-in store.
#[derive(Default)]
pub(crate) struct ReplicaWarning {
    is_enabled: AtomicBool,
    enabled: Notify,
    /// The address of a server with asynchronous replicas, and the advice for that server.
    pending: Mutex<Option<(String, String)>>,
    is_logged: AtomicBool,
}

impl ReplicaWarning {
    /// Records that an at-most-once call has acquired its lock.
    #[cfg_attr(not(feature = "idempotent"), allow(dead_code))]
    pub(crate) fn enable(&self) {
        if !self.is_enabled.load(Ordering::SeqCst) {
            self.is_enabled.store(true, Ordering::SeqCst);
            self.enabled.notify_one();
            self.log();
        }
    }

    /// Waits for [`enable`](Self::enable). Stores await this before they query their replicas, so
    /// that applications without at-most-once calls never send that query.
    #[cfg(any(feature = "postgres", feature = "mysql"))]
    pub(crate) async fn enabled(&self) {
        self.enabled.notified().await;
    }

    /// Records `doctor`'s finding about the replicas of the server at `address`.
    pub(crate) fn report(&self, address: &str, finding: Finding) {
        if !finding.is_of_asynchronous_replicas() {
            return;
        }

        *self.pending.lock() = finding.fix.map(|fix| (address.to_owned(), fix));
        if self.is_enabled.load(Ordering::SeqCst) {
            self.log();
        }
    }

    fn log(&self) {
        let pending = self.pending.lock().take();
        if let Some((address, fix)) = pending
            && !self.is_logged.swap(true, Ordering::Relaxed)
        {
            warn!(
                target: "distlock",
                address,
                check = %"Replication",
                "the store's replicas are asynchronous, so a `#[once]` or `at_most_once` function \
                 can run again after a failover; {fix}. To silence this warning, call \
                 `skip_check(ServerCheck::Replication)` on the builder"
            );
        }
    }
}
