//! Commands, scripts, replies and errors. This module does no I/O.

pub(super) mod batches;
pub(super) mod capabilities;
pub(super) mod info;
pub(super) mod errors;
pub(super) mod error_reply;
pub(super) mod scripts;
pub(super) mod outcomes;
pub(super) mod name;
pub(super) mod value;
pub(super) mod command;
pub(super) mod replies;
pub(super) mod identity;
pub(super) mod address;
