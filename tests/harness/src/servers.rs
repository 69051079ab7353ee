//! The real servers of each store, and what they need to start.

pub(crate) mod redis;
pub mod etcd;
#[cfg(feature = "zookeeper")]
pub mod zookeeper;
pub mod quorum;
pub mod kubernetes;
#[cfg(feature = "mysql")]
pub mod mysql;
#[cfg(feature = "postgres")]
pub mod postgres;
pub mod folder;
pub mod certificates;
pub mod shared;
