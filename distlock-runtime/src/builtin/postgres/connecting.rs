//! From a URL to one connection with its timeouts.

pub(super) mod target;
pub(super) mod hosts;
pub(super) mod connection;
pub(super) mod health;
pub(super) mod limits;
pub(super) mod backend_pid;
pub(super) mod handshake;
pub(super) mod sslmode;
pub(super) mod url;
