//! What distlock needs from the standard library and Tokio, in the form in which it uses them. Nothing
//! here knows of locks.

// From the top down. A test checks the imports against this order.
pub(crate) mod text;
pub(crate) mod log_once;
pub(crate) mod gauge;
pub(crate) mod task;
pub(crate) mod clock;
pub(crate) mod erased;
pub(crate) mod sync;
