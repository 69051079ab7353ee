//! Helpers that inject faults outside of a server: in the network, DNS, the clock, the disk or a
//! wrapped store.

pub mod network;
pub mod proxy;
pub mod sharding_proxy;
pub mod dns;
pub mod faketime;
pub mod tmpfs;
pub(crate) mod preload;
mod forward;
