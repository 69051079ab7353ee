//! The built-in implementations of [`Store`](crate::store::Store).

pub(crate) mod memory;
#[cfg(all(any(unix, windows), feature = "file"))]
mod file;
#[cfg(feature = "mysql")]
mod mysql;
pub mod record;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
pub(crate) mod redis;
#[cfg(feature = "etcd")]
pub(crate) mod etcd;
#[cfg(feature = "zookeeper")]
pub(crate) mod zookeeper;
#[cfg(feature = "kubernetes")]
pub(crate) mod kubernetes;
#[cfg(any(feature = "etcd", feature = "zookeeper", feature = "kubernetes"))]
pub(crate) mod coordination;
pub(crate) mod registry;
mod config;
pub(crate) mod input;
mod wait;
mod net;
mod downloads;
#[cfg(any(feature = "postgres", feature = "mysql"))]
mod durability;
mod expiring_map;
mod hazard;
mod leases;
mod sweeping;
#[cfg(fuzzing)]
pub mod fuzz;

pub(crate) use self::config::EmptyPrefix;
pub use self::config::{KeyLayout, ServerCheck, StoreConfig};
pub use self::memory::MemoryStore;
pub(crate) use self::net::certificates::{Certificates, Pem};
pub use self::net::credentials::Credentials;
pub(crate) use self::net::credentials::CredentialsProvider;

/// The result of a request to a store.
pub(crate) type Result<T, E = crate::store::StoreError> = std::result::Result<T, E>;
