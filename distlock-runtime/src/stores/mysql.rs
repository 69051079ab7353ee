//! Keeps locks in MySQL or MariaDB, as one row for each key.

mod table;
mod sql;
mod diagnose;
mod batcher;
mod pool;
mod servers;
mod connection;
mod relay;
mod cache;
mod errors;
mod url;

use std::sync::Arc;

use self::pool::Pool;
use self::table::Table;
use super::config::Setting::{ConnectTimeout, Credentials, PoolSize, Prefix, Tls};
use super::config::StoreConfig;
use super::net::dial::MAX_ROUND_TRIPS;
use super::record::store::RecordStore;
use crate::LockError;
use crate::store::Store;

/// Makes a store. Nothing is sent before the store is used.
pub(super) fn open(config: &StoreConfig) -> Result<Arc<dyn Store>, LockError> {
    config.check(
        "MySQL",
        &[Prefix, ConnectTimeout, Tls, Credentials],
        &[PoolSize],
    )?;
    let table = Table::new(Pool::new(url::read(config)?), config.short_prefix()?);
    // A silent server is given up after one `connect_timeout`.
    Ok(Arc::new(RecordStore::new(
        table,
        config.connect_timeout() * MAX_ROUND_TRIPS,
    )?))
}
