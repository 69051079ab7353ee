//! Finds the text of a function's error, for its mark, without a bound on the error's type.
//!
//! The generated code calls `(&&&Output(&returned)).error_text()`. Method resolution removes one
//! reference after the other, so it takes the first of the three traits whose bounds hold.

use std::fmt::{Debug, Display};

/// The value that a function has returned.
pub struct Output<'a, R>(pub &'a R);

/// Describes an error that implements `Display`.
pub trait ByDisplay {
    /// Returns the error's text, or `None` after a success.
    fn error_text(&self) -> Option<String>;
}

impl<T, E: Display> ByDisplay for &&Output<'_, Result<T, E>> {
    fn error_text(&self) -> Option<String> {
        self.0.as_ref().err().map(E::to_string)
    }
}

/// Describes an error that implements only `Debug`.
pub trait ByDebug {
    /// Returns the error's text, or `None` after a success.
    fn error_text(&self) -> Option<String>;
}

impl<T, E: Debug> ByDebug for &Output<'_, Result<T, E>> {
    fn error_text(&self) -> Option<String> {
        self.0.as_ref().err().map(|error| format!("{error:?}"))
    }
}

/// Applies to any other value.
pub trait ByNothing {
    /// Returns `None`.
    fn error_text(&self) -> Option<String> {
        None
    }
}

impl<R> ByNothing for Output<'_, R> {}
