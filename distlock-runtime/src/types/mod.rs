//! The types that all layers share: a call's options, keys and errors.

// Each module may import only the modules listed after it. A test enforces this order.
pub(crate) mod options;
pub(crate) mod backoff;
#[cfg(feature = "idempotent")]
pub(crate) mod doubt;
#[cfg(feature = "idempotent")]
mod template;
#[cfg(feature = "idempotent")]
pub(crate) mod unfilled;
pub(crate) mod key;
#[cfg(feature = "idempotent")]
pub(crate) mod reserved;
#[cfg(feature = "idempotent")]
pub(crate) mod due_times;
#[cfg(feature = "idempotent")]
pub(crate) mod ticket;
pub(crate) mod error;
pub(crate) mod advice;
