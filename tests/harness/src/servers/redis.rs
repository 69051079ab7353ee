//! Runs Redis as a single server, a cluster or a Sentinel setup, and lets tests inject faults and
//! access the data directly.

pub mod server;
pub mod cluster;
pub mod sentinel;
pub mod faults;
pub mod inspect;
pub mod monitor;
