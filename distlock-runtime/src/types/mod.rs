//! The values that all layers share: the options of a call, its keys, and its errors.

pub(crate) mod options;
pub(crate) mod backoff;
pub(crate) mod key;
#[cfg(feature = "idempotent")]
pub(crate) mod doubt;
#[cfg(feature = "idempotent")]
mod template;
pub(crate) mod error;
