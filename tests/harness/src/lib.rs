//! Starts real servers and client processes, breaks them and the links between them, and watches
//! what happens.
//!
//! Each process that a test starts is killed on drop, also when the test panics. If the test
//! process itself is killed, the parent-death signal kills them (see [`tied`]).

mod servers;
mod injection;
mod processes;
mod waiting;
pub mod libraries;
pub mod machine;
pub mod runtime;

// Tests name each module without its folder, as in `harness::proxy::Proxy`.
pub use injection::{dns, faketime, network, proxy, sharding_proxy, tmpfs};
pub use processes::{daemon, holders, process, program, tied};
#[cfg(feature = "mysql")]
pub use servers::mysql;
#[cfg(feature = "postgres")]
pub use servers::postgres;
pub use servers::redis::{cluster, faults, inspect, monitor, sentinel, server};
#[cfg(feature = "zookeeper")]
pub use servers::zookeeper;
pub use servers::{certificates, etcd, folder, kubernetes, quorum, shared};
pub use waiting::{admission, eventually};
