//! Keeps locks in PostgreSQL. `postgres/schema.sql` has the tables, and the rules by which callers get a lock.

mod store;
mod migrate;
mod queries;
mod answers;
mod pools;
mod connection;
mod errors;
mod target;
mod sslmode;
mod tls;
mod url;

use std::sync::Arc;
use std::time::Duration;

pub(crate) use self::errors::explain;
pub use self::migrate::migration;
use self::store::PostgresStore;
use self::target::Target;
use self::url::Parameters;
use super::certificates::Certificates;
use crate::LockError;
use crate::error::invalid;
use crate::store::Store;

/// The builder's settings, which come before those of the URL.
pub(crate) struct Settings<'a> {
    /// The schema of the tables.
    pub(crate) schema: Option<&'a str>,
    pub(crate) connect_timeout: Option<Duration>,
    pub(crate) certificates: &'a Certificates,
}

/// Makes a store. Nothing is sent before the store is used.
///
/// # Errors
///
/// [`LockError::InvalidOption`] for a URL or a setting that can't be used.
pub(crate) fn open(url: &str, settings: &Settings<'_>) -> Result<Arc<dyn Store>, LockError> {
    let parameters = Parameters::read(url, |name| std::env::var(name).ok())?;
    let schema = settings.schema.or(parameters.get("schema")).unwrap_or("public");
    let is_odd = schema.contains('\0') || schema.contains("$$");
    if schema.is_empty() || schema.len() > 63 || is_odd {
        return Err(invalid("schema", "it must have from 1 to 63 bytes, and no `$$`"));
    }
    Ok(Arc::new(PostgresStore::new(Target::new(&parameters, settings)?, schema)))
}
