//! Dumps and loads each store without going through distlock.
//!
//! Loading moves the times that the store itself uses, such as expiry times. The records inside,
//! such as results, marks and job states, are loaded byte for byte.

#[cfg(feature = "etcd")]
pub(super) mod etcd;
pub(super) mod file;
#[cfg(feature = "kubernetes")]
pub(super) mod kubernetes;
#[cfg(feature = "mysql")]
pub(super) mod mysql;
#[cfg(feature = "postgres")]
pub(super) mod postgres;
pub(super) mod redis;
#[cfg(feature = "zookeeper")]
pub(super) mod zookeeper;

use std::path::Path;

use super::dump::{Dump, Row};

/// A store that only one test uses.
pub(super) trait Place {
    /// The file name of this store's dumps.
    const DUMP: &str;

    /// Whether `migrate` can change a store that a release has set up.
    const HAS_MIGRATIONS: bool = false;

    /// Starts an empty store.
    async fn start() -> Self;

    fn url(&self) -> String;

    /// Returns everything in the store. `folder` is where the dump will be saved.
    async fn dump(&self, folder: &Path) -> Vec<Row>;

    async fn load(&self, dump: &Dump);
}

fn add(number: &str, shift: i64) -> i64 {
    number.parse::<i64>().unwrap() + shift
}
