//! Real servers for each store, and the helpers needed to start them.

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
