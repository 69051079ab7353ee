//! Routes each lock to its servers: one server, a node of a cluster, or a quorum of independent
//! servers.

pub(super) mod cluster;
pub(super) mod redlock;
pub(super) mod server;
pub(super) mod store;
pub(super) mod part;
mod list;
mod scan;
