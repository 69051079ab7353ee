//! Locked functions: their shapes, their keys, nested calls, and the ways in which a call ends.

mod shapes;
mod keys;
mod advice;
pub(crate) mod blocking;
mod on_drop;
mod reentrancy;
mod lock_order;
mod runtimes;
mod spawn_blocking;
mod tickets;
pub(crate) mod process_exit;
