//! Starts real servers and client processes, injects faults into them and their connections, and
//! observes the results.
//!
//! Every process that a test starts is killed on drop, even if the test panics. If the test process
//! itself is killed, the parent-death signal kills its children (see [`tied`]).

mod servers;
mod injection;
mod processes;
mod waiting;
pub mod caps;
pub mod libraries;
pub mod machine;
pub mod runtime;

// Re-export the modules, so that tests can use short paths such as `harness::proxy::Proxy`.
pub use injection::{dns, faketime, interceptor, network, proxy, sharding_proxy, tmpfs};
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
