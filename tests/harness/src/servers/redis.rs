//! Redis: one server, a cluster or sentinels, with their faults and a view of their data.

pub mod server;
pub mod cluster;
pub mod sentinel;
pub mod faults;
pub mod inspect;
pub mod monitor;
