//! Everything needed to turn a URL into a single connection with its timeouts.

pub(super) mod target;
pub(super) mod hosts;
pub(super) mod connection;
pub(super) mod health;
pub(super) mod limits;
pub(super) mod backend_pid;
pub(super) mod handshake;
pub(super) mod sslmode;
pub(super) mod url;
