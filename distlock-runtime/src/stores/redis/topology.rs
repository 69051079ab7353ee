//! Where a lock is: on one server, on a node of a cluster, or on a quorum of independent servers.

pub(super) mod cluster;
pub(super) mod redlock;
pub(super) mod server;
pub(super) mod store;
pub(super) mod part;
mod list;
