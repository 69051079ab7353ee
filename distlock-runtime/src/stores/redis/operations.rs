//! What is done to locks over one connection.

pub(super) mod replicas;
pub(super) mod in_doubt;
pub(super) mod acquire;
pub(super) mod renew;
pub(super) mod native;
pub(super) mod eval;
pub(super) mod diagnose;
pub(super) mod inspect;
mod heartbeats;
