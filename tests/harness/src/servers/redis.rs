//! Redis as a single server, a cluster or a Sentinel setup, with fault injection and direct access
//! to the data.

pub mod server;
pub mod cluster;
pub mod sentinel;
pub mod faults;
pub mod inspect;
pub mod monitor;
