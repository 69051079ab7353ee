//! The lock operations, as requests over one connection, and the tracking of unanswered requests.

pub(super) mod replicas;
pub(super) mod unanswered;
pub(super) mod acquire;
pub(super) mod renew;
mod results;
pub(super) mod native;
pub(super) mod eval;
pub(super) mod diagnose;
pub(super) mod inspect;
mod heartbeats;
