//! Keeps locks in PostgreSQL. `postgres/schema.sql` has the tables, and the rules by which callers get a lock.

mod store;
mod migrate;
mod queries;
mod answers;
mod pools;
mod connection;
mod errors;
mod tls;
mod url;

use std::sync::Arc;
use std::time::Duration;

use self::connection::Target;
pub(crate) use self::errors::explain;
pub use self::migrate::migration;
use self::store::PostgresStore;
use super::certificates::Certificates;
use crate::LockError;
use crate::error::invalid;
use crate::store::Store;

/// How to use PostgreSQL.
pub(crate) struct Settings<'a> {
    /// The schema of the tables.
    pub(crate) schema: &'a str,
    pub(crate) connect_timeout: Duration,
    pub(crate) certificates: &'a Certificates,
}

/// Makes a store. Nothing is sent before the store is used.
///
/// # Errors
///
/// [`LockError::InvalidOption`] for a URL or a setting that can't be used.
pub(crate) fn open(url: &str, settings: &Settings<'_>) -> Result<Arc<dyn Store>, LockError> {
    let is_odd = settings.schema.contains('\0') || settings.schema.contains("$$");
    if settings.schema.is_empty() || settings.schema.len() > 63 || is_odd {
        return Err(invalid("schema", "it must have from 1 to 63 bytes, and no `$$`"));
    }
    let (config, tls) = url::read(url, settings.certificates)?;
    let target = Target { config, tls, connect_timeout: settings.connect_timeout };
    Ok(Arc::new(PostgresStore::new(target, settings.schema)))
}
