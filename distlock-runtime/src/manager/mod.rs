//! `LockManager`, the entry point of the public API.
//!
//! A lock manager is a handle to a shared `Engine`, which makes the calls. The submodules add the
//! builder, the request types, leader election and the methods for operators.

pub(crate) mod scope;
mod builder;
mod health;
mod operator;
mod diagnose;
mod lead;
mod config;
mod request;
mod on_drop;
mod or_else;
mod spawn_blocking;
#[cfg(feature = "postgres")]
pub mod transaction;
pub(crate) mod finish;
#[cfg(feature = "idempotent")]
mod finish_on_drop;
#[cfg(feature = "idempotent")]
mod idempotent;
#[cfg(feature = "idempotent")]
mod at_most_once;
#[cfg(feature = "idempotent")]
mod doubts;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

#[cfg(feature = "idempotent")]
pub use self::at_most_once::AtMostOnceRequest;
pub use self::builder::LockManagerBuilder;
pub use self::config::Config;
#[cfg(feature = "idempotent")]
pub use self::finish_on_drop::{FinishOnDrop, finish_on_drop};
#[cfg(feature = "idempotent")]
pub use self::idempotent::IdempotentRequest;
pub use self::on_drop::{DetachableRequest, OnDrop};
pub use self::operator::LockList;
pub use self::request::LockRequest;
use crate::base::clock::Time;
#[cfg(feature = "postgres")]
pub use crate::builtin::postgres::migration;
#[cfg(feature = "postgres")]
pub(crate) use crate::builtin::postgres::{expand_sql, explain};
use crate::builtin::{KeyLayout, MemoryStore, PREFIX, StoreConfig, registry, unquoted};
use crate::call::Engine;
use crate::store::{Store, Unsupported};
use crate::types::options::{Defaults, Options};
use crate::{LockError, events};

/// Connects to a store, and acquires, renews and releases locks. Create one when your program
/// starts, and [`install`](Self::install) it.
///
/// Clones are cheap and share everything. A forked child process needs a lock manager of its own.
///
/// # Examples
///
/// ```
/// use distlock::{LockError, LockManager};
///
/// # #[tokio::main(flavor = "current_thread")] async fn main() -> Result<(), LockError> {
/// let locks = LockManager::in_memory();
/// let receipt: Result<u32, LockError> = locks.lock("order:42").run(async { Ok(7) }).await;
/// assert_eq!(receipt?, 7);
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct LockManager {
    pub(crate) engine: Arc<Engine>,
}

impl LockManager {
    /// Connects to the store that `url` names, with the default options.
    /// [`LockManagerBuilder::url`] lists the forms of a URL.
    ///
    /// # Errors
    ///
    /// - [`LockError::InvalidOption`] if the URL can't be used.
    /// - [`LockError::Store`] if the store can't be reached within the connect timeout, by default
    ///   three seconds.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, everything that it has started ends by itself.
    pub async fn connect(url: impl Into<String>) -> Result<LockManager, LockError> {
        LockManager::builder().url(url).build().await
    }

    /// Connects as [`connect`](Self::connect) does, from synchronous code. It needs no Tokio
    /// runtime.
    ///
    /// # Errors
    ///
    /// Those of `connect`.
    pub fn connect_blocking(url: impl Into<String>) -> Result<LockManager, LockError> {
        LockManager::builder().url(url).build_blocking()
    }

    /// Returns a lock manager for `url` at once, and connects in the background. See
    /// [`LockManagerBuilder::build_lazy`].
    ///
    /// # Errors
    ///
    /// [`LockError::InvalidOption`] if the URL can't be used.
    pub fn connect_lazy(url: impl Into<String>) -> Result<LockManager, LockError> {
        LockManager::builder().url(url).build_lazy()
    }

    /// Connects to the URL in the environment variable `DISTLOCK_URL`, with the default options.
    ///
    /// It reads no other variable of the command `distlock`. If `DISTLOCK_STORE_PREFIX` names
    /// another prefix, it logs a warning: the command's locks then don't exclude this lock
    /// manager's. [`LockManagerBuilder::env`] reads all of them.
    ///
    /// # Errors
    ///
    /// Those of [`connect`](Self::connect), and [`LockError::InvalidOption`] if the variable isn't
    /// set.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, everything that it has started ends by itself.
    pub async fn from_env() -> Result<LockManager, LockError> {
        let url = std::env::var("DISTLOCK_URL")
            .ok()
            .filter(|url| !url.trim().is_empty());
        Config::default().warn_of_misspellings(url.as_deref());

        let config_of = |url: &String| {
            let mut config = StoreConfig::default();
            let url = config.take_keys(unquoted(url)).ok()?;
            config.with_url(&url).ok()
        };
        let of_url = url.as_ref().and_then(config_of).unwrap_or_default();

        // With bare keys, an empty variable probably asks for no prefix.
        let is_ignored = |prefix: String| {
            let is_unset = unquoted(&prefix).is_empty() && of_url.keys != Some(KeyLayout::Bare);
            !is_unset && unquoted(&prefix) != of_url.prefix().unwrap_or(PREFIX)
        };
        if std::env::var("DISTLOCK_STORE_PREFIX").is_ok_and(is_ignored) {
            events::prefix_ignored();
        }

        let url = url.ok_or_else(|| {
            crate::types::error::invalid(
                "url",
                "set the environment variable `DISTLOCK_URL`, e.g. to `redis://host`",
            )
        })?;
        LockManager::connect(url).await
    }

    /// Lets all lock managers of this process open a [store of your own](crate::store) by a URL
    /// that begins with `scheme://`.
    ///
    /// `open` creates the store, and sends nothing: [`Store::connect`] follows.
    /// `examples/own_store.rs` is a complete example.
    ///
    /// # Errors
    ///
    /// [`LockError::InvalidOption`] if the scheme is taken or invalid. If `open` fails, `connect`
    /// returns an `InvalidOption`, too.
    pub fn register_store<S: Store>(
        scheme: &str,
        open: impl Fn(&StoreConfig) -> Result<S, Unsupported> + Send + Sync + 'static,
    ) -> Result<(), LockError> {
        registry::register(scheme, move |config| match open(config) {
            Ok(store) => Ok(Arc::new(store)),
            Err(Unsupported { option, reason }) => Err(LockError::InvalidOption { option, reason }),
        })
    }

    /// Creates a lock manager that keeps its locks in memory, for tests. These locks exclude no
    /// other process, so [`install`](Self::install) logs a warning. Use [`scope`](Self::scope) in a test.
    pub fn in_memory() -> LockManager {
        LockManager::on_store(MemoryStore::new(), &default_owner())
    }

    /// Creates a lock manager with the default options, on a store that needs no connection.
    pub(crate) fn on_store(store: impl Store, owner: &str) -> LockManager {
        let engine = Arc::new(Engine::new(Arc::new(store), owner, Defaults::default()));
        engine.admission().preflight.pass();
        LockManager { engine }
    }

    /// Returns a builder, to set options before you connect.
    pub fn builder() -> LockManagerBuilder {
        LockManagerBuilder::new()
    }

    /// Makes all annotated functions of this process use this lock manager, unless they name
    /// another one.
    ///
    /// # Errors
    ///
    /// [`LockError::AlreadyInstalled`] if a lock manager is already installed. It stays installed.
    /// A forked child may replace the lock manager of its parent.
    pub fn install(&self) -> Result<(), LockError> {
        scope::install(self)?;
        self.engine.store.warn_if_in_memory();
        Ok(())
    }

    /// Makes annotated functions inside `future` use this lock manager, and not the installed one.
    /// Tasks that `future` spawns don't inherit it.
    ///
    /// # Cancel safety
    ///
    /// If the returned future is dropped, `future` is dropped, too.
    pub fn scope<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        scope::scope(self.clone(), future)
    }

    /// Asks for the lock on `key`. A key has 1 to 1,024 bytes.
    pub fn lock(&self, key: impl Into<String>) -> LockRequest {
        self.lock_all([key])
    }

    /// Asks for several locks, from 1 to 256. You get all of them or none.
    ///
    /// All callers take the locks in the same order, so that no two wait for each other. With
    /// [`wait`](LockRequest::wait), a call holds its first locks while it waits for the rest.
    #[doc(alias("multi_lock"))]
    pub fn lock_all<K: Into<String>>(&self, keys: impl IntoIterator<Item = K>) -> LockRequest {
        LockRequest {
            engine: scope::intercepted(self.engine.clone()),
            keys: keys.into_iter().map(Into::into).collect(),
            options: Options::new(),
        }
    }

    /// Creates the tables of a store that needs them, such as PostgreSQL. You can call it at each
    /// start: existing tables are kept. [`LockManagerBuilder::migrate`] does that for you.
    ///
    /// On PostgreSQL, it also adds missing tables, columns and keys, and replaces functions that
    /// differ. It blocks only a table that lacks a column or its primary key. If a repair could
    /// lose data, the error names the table. It drops `NOT NULL` from columns that you have added,
    /// and warns of an `UNLOGGED` table. It never deletes a row, or changes what a newer version
    /// has created.
    ///
    /// # Errors
    ///
    /// [`LockError::Store`] if the database can't be reached, or if its user may not create tables.
    pub async fn migrate(&self) -> Result<(), LockError> {
        self.engine
            .store
            .migrate()
            .await
            .map_err(|source| LockError::store("create the tables", source))
    }

    /// Returns the store that keeps the locks, for tests and for lock managers that share it.
    pub fn store(&self) -> Arc<dyn Store> {
        self.engine.store.clone()
    }

    /// Ends the lock manager. Holders of its locks may go on for the time of `deadline`, and may
    /// take and wait for further locks. Then they are stopped with
    /// [`LostReason::Shutdown`](crate::LostReason::Shutdown), and all locks are freed.
    /// [`Lease::stopping`](crate::Lease::stopping) tells them of the shutdown. All other calls, new
    /// or waiting, fail at once with [`LockError::ShuttingDown`].
    ///
    /// In a server, let the accepted requests drain first, because they may still need locks.
    /// `docs/recipes/graceful-shutdown.md` shows how.
    ///
    /// These are holders:
    ///
    /// - A locked function, a future under [`run`](LockRequest::run), and a
    ///   [leader](LockRequest::lead). That includes a dropped call with `on_drop = finish`, but no
    ///   task that they spawn.
    /// - A request under `http::FinishLayer`, or another future in `finish_on_drop`, from the start
    ///   of a `#[once]` function in it until its own end.
    /// - A closure of [`Lease::spawn_blocking`](crate::Lease::spawn_blocking).
    /// - A task that has asked for a guard before the shutdown, until that guard is dropped. A task
    ///   to which the guard was moved can't take further locks.
    /// - A task that has called [`delay_shutdown`](Self::delay_shutdown).
    ///
    /// Guards, closures, code outside of locked functions, and functions with `on_lost = finish`
    /// aren't stopped, but their locks are freed. If the store can't be reached, this returns about two seconds after the deadline, and
    /// the locks expire.
    ///
    /// A lock with [`min_hold`](LockRequest::min_hold) stays in the store for the rest of that time,
    /// and this doesn't wait for it.
    ///
    /// This also waits up to 250 ms for the deletion of expired records. So call it in a short-lived
    /// process, too.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the lock manager stays closed. Locks that are still held are
    /// released when their functions end.
    #[doc(alias("close", "graceful_shutdown"))]
    pub async fn shutdown(&self, deadline: Duration) {
        self.engine.shutdown(deadline).await;
    }

    /// Waits for some time, unless the lock manager shuts down. It is for the pauses of a loop that
    /// ends with the lock manager.
    ///
    /// # Errors
    ///
    /// [`LockError::ShuttingDown`] as soon as a [shutdown](Self::shutdown) has begun.
    ///
    /// # Cancel safety
    ///
    /// You can drop the future at any time.
    pub async fn sleep(&self, time: Duration) -> Result<(), LockError> {
        self.engine.watchdog.ensure_not_forked()?;
        let closing = self
            .engine
            .until(Time::after(time), self.engine.closing())
            .await?;
        match closing {
            Some(()) => Err(LockError::ShuttingDown),
            None => Ok(()),
        }
    }

    /// Makes the calling task a holder until the returned value is dropped: a
    /// [shutdown](Self::shutdown) waits for it until the deadline, and grants it locks. Call it
    /// inside a locked function whose caller has more to do afterwards.
    #[must_use = "the shutdown waits only while this value exists"]
    pub fn delay_shutdown(&self) -> impl Send + Sync + use<> {
        self.engine.delay_shutdown()
    }

    /// Ends the lock manager as [`shutdown`](Self::shutdown) does, from synchronous code. At the
    /// deadline, a `blocking` function loses its lock, but nothing can stop it.
    pub fn shutdown_blocking(&self, deadline: Duration) {
        // `block_on` fails if this lock manager has no thread for blocking calls. Then there are no
        // such calls to wait for.
        let _ = self.engine.block_on(self.shutdown(deadline));
    }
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
    // The fallback shows that the name is unknown.
    std::env::var("COMPUTERNAME").unwrap_or_else(|_| "unknown-host".to_owned())
}
