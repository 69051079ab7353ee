//! The MySQL and MariaDB store, a record backend that uses one row per key.
//!
//! A request starts in `table`, which implements the backend. A `batcher` merges it with concurrent
//! requests, and sends the batch over a connection from the `pool`. `sql` builds the statements,
//! `servers` connects to the primary that `election` chooses, and `cache` avoids the need to read
//! before a write.

mod table;
mod sweep;
mod sql;
mod diagnose;
mod hazards;
mod batcher;
mod pool;
mod servers;
mod election;
mod promotion;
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

/// Opens the store. No requests are sent until the store is used.
pub(super) fn open(config: &StoreConfig) -> Result<Arc<dyn Store>, LockError> {
    config.check(
        "MySQL",
        &[Prefix, ConnectTimeout, Tls, Credentials],
        &[PoolSize],
    )?;

    let table = Table::new(
        Pool::new(url::read(config)?),
        config.short_prefix()?,
        &config.skipped_checks,
    );
    // Allow one `connect_timeout` for each round trip that a login may need. If the server doesn't
    // respond at all, a connection attempt still fails after a single `connect_timeout`.
    Ok(Arc::new(RecordStore::new(
        table,
        config.connect_timeout() * MAX_ROUND_TRIPS,
    )?))
}
