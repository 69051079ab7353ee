//! Starts real servers and client processes, breaks them and the links between them, and watches
//! what happens.
//!
//! Everything that a test starts ends with it: on drop, also when the test panics, and by the
//! kernel's hand when the test process itself is killed (see [`tied`]).

pub mod runtime;
pub mod admission;
pub mod certificates;
pub mod cluster;
pub mod daemon;
pub mod dns;
pub mod etcd;
pub mod eventually;
pub mod faketime;
pub mod folder;
mod forward;
pub mod faults;
pub mod holders;
pub mod inspect;
pub mod kubernetes;
pub mod machine;
pub mod monitor;
#[cfg(feature = "mysql")]
pub mod mysql;
#[cfg(feature = "postgres")]
pub mod postgres;
mod preload;
pub mod process;
pub mod proxy;
pub mod quorum;
pub mod sentinel;
pub mod server;
pub mod shared;
pub mod tied;
pub mod tmpfs;
#[cfg(feature = "zookeeper")]
pub mod zookeeper;
