//! Wrappers and helpers that adapt the standard library and Tokio to distlock's needs.
//!
//! Nothing in this module knows about distributed locks.

// From the top down. A test checks the imports against this order.
pub(crate) mod text;
pub(crate) mod log_once;
pub(crate) mod gauge;
pub(crate) mod task;
pub(crate) mod clock;
pub(crate) mod erased;
pub(crate) mod sync;
