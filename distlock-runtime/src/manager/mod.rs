//! `LockManager`, the entry point of the public API.
//!
//! A lock manager is a handle to a shared `Engine`, which executes the calls. The submodules
//! contain the lock manager's methods, the builder, the request types and leader election.

// Rustdoc lists methods in the order of these lines, so the most commonly used ones come first.
mod connect;
mod lock;
mod shutdown;
#[cfg(feature = "idempotent")]
mod extend;
mod health;
mod store;
mod operator;
mod diagnose;
#[cfg(feature = "idempotent")]
mod doubts;

mod request;
mod resume;
mod on_drop;
#[cfg(feature = "idempotent")]
mod idempotent;
#[cfg(feature = "idempotent")]
mod naming;
#[cfg(feature = "idempotent")]
mod at_most_once;
mod or_else;
mod lead;

mod builder;
mod config;
pub(crate) mod scope;
mod spawn_blocking;
#[cfg(feature = "postgres")]
pub mod transaction;
pub(crate) mod finish;
#[cfg(feature = "idempotent")]
mod finish_on_drop;

use std::fmt;
use std::sync::Arc;

#[cfg(feature = "idempotent")]
pub use self::at_most_once::AtMostOnceRequest;
pub use self::builder::LockManagerBuilder;
pub use self::config::Config;
#[cfg(feature = "idempotent")]
pub use self::finish_on_drop::{FinishOnDrop, finish_on_drop};
#[cfg(feature = "idempotent")]
pub use self::idempotent::IdempotentRequest;
#[cfg(feature = "idempotent")]
pub use self::naming::{Named, Unnamed};
pub use self::on_drop::{DetachableRequest, OnDrop};
pub use self::operator::LockList;
pub use self::request::LockRequest;
#[cfg(feature = "postgres")]
pub use crate::builtin::postgres::migration;
#[cfg(feature = "postgres")]
pub(crate) use crate::builtin::postgres::{expand_sql, explain};
use crate::call::Engine;

/// A client that connects to a store and acquires, renews and releases locks.
///
/// Create a lock manager when your program starts, and [`install`](Self::install) it.
///
/// Cloning is cheap, and all clones share the same state. A forked child process must create its
/// own lock manager.
///
/// If you create several lock managers for the same store, they compete for locks like separate
/// processes, and each opens its own connections.
///
/// # Examples
///
/// ```
/// use distlock::{LockError, LockManager};
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), LockError> {
/// # let url = "memory://";
/// let locks = LockManager::connect(url).await?; // such as "redis://127.0.0.1"
/// locks.install()?; // used by annotated functions
///
/// let parcels: Result<u32, LockError> = locks.lock("order:42").run(async { Ok(7) }).await;
/// assert_eq!(parcels?, 7);
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct LockManager {
    pub(crate) engine: Arc<Engine>,
}

impl fmt::Debug for LockManager {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LockManager")
            .field("owner", &self.engine.owner)
            .field("store", &self.engine.store)
            .finish_non_exhaustive()
    }
}

/// Returns `host/pid`, the default name of a holder.
pub(crate) fn default_owner() -> String {
    format!("{}/{}", host(), std::process::id())
}

#[cfg(unix)]
fn host() -> String {
    rustix::system::uname()
        .nodename()
        .to_string_lossy()
        .into_owned()
}

#[cfg(not(unix))]
fn host() -> String {
    // Use a placeholder that makes it obvious that the host name is unknown.
    std::env::var("COMPUTERNAME").unwrap_or_else(|_| "unknown-host".to_owned())
}
