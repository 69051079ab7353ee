//! Implements every lock feature on top of a key-value store with compare-and-swap (CAS).
//!
//! The whole state of a key (holders, waiters, saved result, last fencing token) is one *record*.
//! Each request is a *step*: it reads the record, applies a rule, and writes the record back by
//! CAS.
//!
//! - `rules` defines the record and the lock algorithm, as pure functions. The memory store applies
//!   the same rules under a mutex.
//! - `format` converts a record to and from text.
//! - `backend` has the trait of the key-value store, which knows nothing of locks.
//! - `step` is the read-modify-write loop.
//! - `store` implements `Store` with steps, and deletes expired records.

pub(super) mod rules;
pub(super) mod format;
pub(super) mod backend;
mod step;
#[cfg(test)]
mod tests;
pub(super) mod store;
#[cfg(fuzzing)]
pub(super) mod fuzz;
