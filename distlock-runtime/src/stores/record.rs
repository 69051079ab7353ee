//! A store whose state of one key is one record. A step reads the record, applies the rules, and
//! writes it back if nobody else has.
//!
//! A backend keeps the bytes, and knows nothing of locks. The memory store applies the same rules
//! under a mutex.

pub(super) mod rules;
pub(super) mod format;
pub(super) mod backend;
mod step;
pub(super) mod store;
#[cfg(fuzzing)]
pub(super) mod fuzz;
