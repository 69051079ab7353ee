//! A store whose state of one key is one record. A step reads the record, applies the rules, and writes it back if nobody else has.
//!
//! A backend keeps the bytes, and knows nothing of locks. The memory store applies the same rules under a mutex.

pub(super) mod rules;
#[cfg(all(unix, feature = "file"))]
mod format;
#[cfg(all(unix, feature = "file"))]
pub(super) mod backend;
#[cfg(all(unix, feature = "file"))]
mod step;
#[cfg(all(unix, feature = "file"))]
pub(super) mod store;
