//! Helpers that inject faults into a server's surroundings (the network, DNS, the clock or the
//! disk), or into a wrapper around a store.

pub mod network;
pub mod proxy;
pub mod interceptor;
pub mod sharding_proxy;
pub mod dns;
pub mod faketime;
pub mod tmpfs;
pub(crate) mod preload;
mod forward;
