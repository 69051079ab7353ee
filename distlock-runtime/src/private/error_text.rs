//! Formats a function's error for its mark, without requiring a trait bound on the error type.
//!
//! The generated code calls `(&&&Output(&returned)).error_text()`. Method resolution removes one
//! reference at a time, so it selects the first of the three traits whose bounds are satisfied.

use std::fmt::{Debug, Display};

/// A reference to a function's return value.
pub struct Output<'a, R>(pub &'a R);

/// Formats an error that implements `Display`.
pub trait ByDisplay {
    /// Returns the error message, or `None` if the function succeeded.
    fn error_text(&self) -> Option<String>;
}

impl<T, E: Display> ByDisplay for &&Output<'_, Result<T, E>> {
    fn error_text(&self) -> Option<String> {
        self.0.as_ref().err().map(E::to_string)
    }
}

/// Formats an error that implements only `Debug`.
pub trait ByDebug {
    /// Returns the error message, or `None` if the function succeeded.
    fn error_text(&self) -> Option<String>;
}

impl<T, E: Debug> ByDebug for &Output<'_, Result<T, E>> {
    fn error_text(&self) -> Option<String> {
        self.0.as_ref().err().map(|error| format!("{error:?}"))
    }
}

/// The fallback for any other return value.
pub trait ByNothing {
    /// Returns `None`.
    fn error_text(&self) -> Option<String> {
        None
    }
}

impl<R> ByNothing for Output<'_, R> {}
