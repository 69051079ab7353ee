//! Routes each lock to its servers: a single server, a cluster node, or a quorum of independent
//! servers.

pub(super) mod cluster;
pub(super) mod redlock;
pub(super) mod server;
pub(super) mod store;
pub(super) mod part;
mod list;
mod scan;
