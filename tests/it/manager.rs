//! Tests how an application configures, connects and installs its lock manager.

pub(crate) mod config;
#[cfg(feature = "redis")]
mod credentials;
mod migrate;
mod own_manager;
pub(crate) mod tenants;
pub(crate) mod forks;
pub(crate) mod warnings;
pub(crate) mod misuse;
#[cfg(all(feature = "postgres", feature = "mysql"))]
pub(crate) mod provider;
