//! Creates a lock manager, and makes it the one that the attributes use.

use std::sync::Arc;

use super::{Config, LockManager, LockManagerBuilder, default_owner, scope};
use crate::builtin::{KeyLayout, MemoryStore, PREFIX, StoreConfig, registry, unquoted};
use crate::call::Engine;
use crate::store::Store;
use crate::types::options::Defaults;
use crate::{LockError, events};

/// # Connect and install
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

    /// Returns the key prefix that a built-in store applies, given its URL and the builder's
    /// `prefix`. This method exists for the `distlock` command, and isn't part of the stable API.
    #[doc(hidden)]
    pub fn prefix_in_use(url: &str, setting: Option<&str>) -> Option<String> {
        registry::prefix_in_use(url, setting)
    }

    /// Returns a builder, to set options before you connect.
    pub fn builder() -> LockManagerBuilder {
        LockManagerBuilder::new()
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

    /// Connects as [`connect`](Self::connect) does, from synchronous code. It needs no Tokio
    /// runtime.
    ///
    /// # Errors
    ///
    /// Those of `connect`.
    pub fn connect_blocking(url: impl Into<String>) -> Result<LockManager, LockError> {
        LockManager::builder().url(url).build_blocking()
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

    /// Makes annotated functions inside `future` use this lock manager, and not the installed one.
    /// Tasks that `future` spawns don't inherit it.
    ///
    /// # Cancel safety
    ///
    /// If the returned future is dropped, `future` is dropped, too.
    pub fn scope<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        scope::scope(self.clone(), future)
    }
}
