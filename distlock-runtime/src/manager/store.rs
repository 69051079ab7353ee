//! Sets up a lock manager's store, and gives access to it.

use std::sync::Arc;

use super::LockManager;
use crate::LockError;
use crate::builtin::{StoreConfig, registry};
use crate::store::{Store, Unsupported};

/// # Tables and custom stores
impl LockManager {
    /// Creates the tables of a store that needs them, such as PostgreSQL. You can call it at each
    /// start: existing tables are kept.
    /// [`LockManagerBuilder::migrate`](crate::LockManagerBuilder::migrate) does that for you.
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
}
