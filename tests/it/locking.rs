//! Tests for locked functions, covering their signatures, their keys, nested calls, and the ways
//! that a call can end.

mod shapes;
mod keys;
mod advice;
pub(crate) mod blocking;
mod on_drop;
mod reentrancy;
mod lock_order;
mod runtimes;
mod shutdown;
mod spawn_blocking;
mod tickets;
pub(crate) mod process_exit;
