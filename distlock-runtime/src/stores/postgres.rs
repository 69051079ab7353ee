//! Keeps locks in PostgreSQL. `postgres/schema.sql` has the tables, and the rules by which callers get a lock.

mod store;
mod notifications;
mod cleaning;
mod checks;
mod diagnose;
mod migrate;
mod catalog;
mod queries;
mod answers;
mod owner;
mod group_commit;
mod renewals;
mod pools;
mod pool;
mod renewal_queue;
mod batch;
mod connect;
mod connection;
mod limits;
mod backend_pid;
mod errors;
mod target;
mod sslmode;
mod url;

use std::sync::Arc;
use std::time::Duration;

use self::checks::Checks;
pub(crate) use self::errors::explain;
pub use self::migrate::migration;
use self::store::PostgresStore;
use self::target::Target;
use self::url::Parameters;
use super::{Certificates, CredentialsProvider};
use crate::LockError;
use crate::error::invalid;
use crate::store::Store;

/// The builder's settings, which come before those of the URL.
pub(crate) struct Settings<'a> {
    /// The schema of the tables.
    pub(crate) schema: Option<&'a str>,
    pub(crate) connect_timeout: Option<Duration>,
    pub(crate) certificates: &'a Certificates,
    pub(crate) credentials: CredentialsProvider,
    pub(crate) pool_size: Option<usize>,
}

/// Makes a store. Nothing is sent before the store is used.
///
/// # Errors
///
/// [`LockError::InvalidOption`] for a URL or a setting that can't be used.
pub(crate) fn open(url: &str, settings: &Settings<'_>) -> Result<Arc<dyn Store>, LockError> {
    let parameters = Parameters::read(url, |name| std::env::var(name).ok())?;
    let chosen = settings.schema.or(parameters.get("schema"));
    let (schema, pool_size) = (chosen.unwrap_or("public"), settings.pool_size.unwrap_or(2));
    if !(1..=1_000).contains(&pool_size) {
        return Err(invalid("pool_size", format!("{pool_size}; it must be from 1 to 1,000")));
    }
    let is_odd = schema.contains('\0') || schema.contains("$$");
    if schema.is_empty() || schema.len() > 63 || is_odd {
        return Err(invalid("schema", "it must have from 1 to 63 bytes, and no `$$`"));
    }
    Ok(Arc::new(PostgresStore::new(
        Target::new(&parameters, settings)?,
        schema,
        pool_size,
        Checks::new(chosen.is_none()),
    )))
}
