//! The `LockManager` methods for setting up and accessing the store.

use std::sync::Arc;

use super::LockManager;
use crate::LockError;
use crate::builtin::{StoreConfig, registry};
use crate::store::{Store, Unsupported};

/// # Tables and custom stores
impl LockManager {
    /// Creates distlock's tables in a store that needs them, such as PostgreSQL.
    ///
    /// Existing tables are preserved, so you can call this method every time your program starts.
    /// [`LockManagerBuilder::migrate`](crate::LockManagerBuilder::migrate) does that for you.
    ///
    /// On PostgreSQL, this method also repairs an existing installation:
    ///
    /// - It adds missing tables, columns and keys, and replaces functions whose definitions differ.
    /// - It blocks access to a table only if a column or the primary key is missing.
    /// - If a repair could lose data, it returns an error that names the table.
    /// - It drops `NOT NULL` from columns that you have added, and warns about `UNLOGGED` tables.
    /// - It revokes the privileges of `anon`, `authenticated` and `web_anon` on the tables.
    /// - It never deletes a row, or changes anything that a newer version of distlock created.
    ///
    /// # Errors
    ///
    /// Returns [`LockError::Store`] if the database is unreachable, or if the database user doesn't
    /// have permission to create tables.
    pub async fn migrate(&self) -> Result<(), LockError> {
        self.engine
            .store
            .migrate()
            .await
            .map_err(|source| LockError::store("create the tables", source))
    }

    /// Returns the store that holds the locks.
    ///
    /// Use this method in tests, or to share the store with another lock manager.
    pub fn store(&self) -> Arc<dyn Store> {
        self.engine.store.clone()
    }

    /// Registers a [custom store](crate::store) for URLs that start with `scheme://`.
    ///
    /// The registration applies to all lock managers in this process.
    ///
    /// `open` should create the store without sending any requests, because distlock calls
    /// [`Store::connect`] afterwards. See `examples/own_store.rs` for a complete example.
    ///
    /// # Errors
    ///
    /// Returns [`LockError::InvalidOption`] if the scheme is invalid or already registered. If
    /// `open` fails later, `connect` also returns `InvalidOption`.
    pub fn register_store<S: Store>(
        scheme: &str,
        open: impl Fn(&StoreConfig) -> Result<S, Unsupported> + Send + Sync + 'static,
    ) -> Result<(), LockError> {
        registry::register(scheme, move |config| match open(config) {
            Ok(store) => Ok(Arc::new(store)),
            Err(Unsupported { option, reason }) => Err(LockError::InvalidOption { option, reason }),
        })
    }
}
