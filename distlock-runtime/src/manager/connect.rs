//! The methods that create a lock manager and make it available to annotated functions.

use std::sync::Arc;

use super::{LockManager, LockManagerBuilder, default_owner, scope};
use crate::LockError;
use crate::builtin::{MemoryStore, registry};
use crate::call::Engine;
use crate::store::Store;
use crate::types::options::Defaults;

/// # Connect and install
impl LockManager {
    /// Connects to the store at `url`, using the default options.
    ///
    /// See [`LockManagerBuilder::url`] for the supported URL formats.
    ///
    /// # Errors
    ///
    /// - [`LockError::InvalidOption`] if the URL is invalid or unsupported.
    /// - [`LockError::Store`] if the store can't be reached within the connect timeout, which is
    ///   three seconds by default.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, any work that it started stops automatically.
    pub async fn connect(url: impl Into<String>) -> Result<LockManager, LockError> {
        LockManager::builder().url(url).build().await
    }

    /// Installs this lock manager as the default for all annotated functions in this process.
    ///
    /// A function can override this default with the attribute's `manager` argument.
    ///
    /// # Errors
    ///
    /// Returns [`LockError::AlreadyInstalled`] if a lock manager is already installed. The existing
    /// lock manager stays in place.
    ///
    /// As an exception, a forked child process can replace its parent's lock manager.
    pub fn install(&self) -> Result<(), LockError> {
        scope::install(self)?;
        self.engine.capabilities("").warn_if_in_memory();
        Ok(())
    }

    /// Returns the key prefix that a built-in store applies, given its URL and the builder's
    /// `prefix`.
    ///
    /// This method exists for the `distlock` command, and isn't part of the stable API.
    #[doc(hidden)]
    pub fn prefix_in_use(url: &str, setting: Option<&str>) -> Option<String> {
        registry::prefix_in_use(url, setting)
    }

    /// Returns a builder for configuring a lock manager before it connects.
    pub fn builder() -> LockManagerBuilder {
        LockManagerBuilder::new()
    }

    /// Creates a lock manager for `url` immediately, and connects in the background.
    ///
    /// See [`LockManagerBuilder::build_lazy`] for details.
    ///
    /// # Errors
    ///
    /// Returns [`LockError::InvalidOption`] if the URL is invalid or unsupported.
    pub fn connect_lazy(url: impl Into<String>) -> Result<LockManager, LockError> {
        LockManager::builder().url(url).build_lazy()
    }

    /// Connects to the store at `url` from synchronous code.
    ///
    /// This is the blocking version of [`connect`](Self::connect). It doesn't need a Tokio runtime.
    ///
    /// # Errors
    ///
    /// Returns the same errors as `connect`.
    pub fn connect_blocking(url: impl Into<String>) -> Result<LockManager, LockError> {
        LockManager::builder().url(url).build_blocking()
    }

    /// Creates a lock manager that stores its locks in memory, for use in tests.
    ///
    /// Other processes can't see these locks, so [`install`](Self::install) logs a warning. In a
    /// test, use [`scope`](Self::scope) instead.
    pub fn in_memory() -> LockManager {
        LockManager::on_store(MemoryStore::new(), &default_owner())
    }

    /// Creates a lock manager with the default options, on a store that needs no connection.
    pub(crate) fn on_store(store: impl Store, owner: &str) -> LockManager {
        let engine = Arc::new(Engine::new(Arc::new(store), owner, Defaults::default()));
        engine.admission().preflight.pass();
        LockManager { engine }
    }

    /// Makes annotated functions inside `future` use this lock manager instead of the installed
    /// one.
    ///
    /// Tasks that `future` spawns don't inherit the lock manager.
    ///
    /// # Cancel safety
    ///
    /// Dropping the returned future also drops `future`.
    pub fn scope<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        scope::scope(self.clone(), future)
    }
}
