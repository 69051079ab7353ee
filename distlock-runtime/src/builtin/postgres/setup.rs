//! Creates the tables and functions, and checks them and the server.

pub(super) mod checks;
pub(super) mod diagnose;
pub(super) mod migrate;
pub(super) mod index;
pub(super) mod catalog;
