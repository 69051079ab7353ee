//! Formats a function's error and its causes, without requiring a trait bound on the error type.
//!
//! The generated code calls `(&&&&&Output(&returned)).error_text()`. Method resolution removes one
//! reference at a time, so it selects the first of the five traits whose bounds are satisfied.

use std::error::Error;
use std::fmt::{Debug, Display};
use std::ops::Deref;

/// The maximum number of causes in a message. An error could name itself as its cause.
const MAX_CAUSES: usize = 16;

/// A reference to a function's return value.
pub struct Output<'a, R>(pub &'a R);

/// Formats an error that implements `Error`.
pub trait ByError {
    /// Returns the error message, or `None` if the function succeeded.
    fn error_text(&self) -> Option<String>;
}

impl<T, E: Error> ByError for &&&&Output<'_, Result<T, E>> {
    fn error_text(&self) -> Option<String> {
        let error = self.0.as_ref().err()?;
        Some(with_causes(error, error.source()))
    }
}

/// Formats a pointer to an error, such as `Box<dyn Error>` or `anyhow::Error`.
pub trait ByPointer {
    /// Returns the error message, or `None` if the function succeeded.
    fn error_text(&self) -> Option<String>;
}

impl<T, E: Display + Deref<Target: Error>> ByPointer for &&&Output<'_, Result<T, E>> {
    fn error_text(&self) -> Option<String> {
        let error = self.0.as_ref().err()?;
        Some(with_causes(error, (**error).source()))
    }
}

/// Formats an error that implements `Display`.
pub trait ByDisplay {
    /// Returns the error message, or `None` if the function succeeded.
    fn error_text(&self) -> Option<String>;
}

impl<T, E: Display> ByDisplay for &&Output<'_, Result<T, E>> {
    fn error_text(&self) -> Option<String> {
        Some(with_causes(self.0.as_ref().err()?, None))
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

/// Joins the messages of `error` and of its causes, which start at `source`.
fn with_causes(error: &dyn Display, source: Option<&dyn Error>) -> String {
    // Some errors list their own causes in the alternate format, and many quote the first one.
    let mut text = format!("{error:#}");
    let causes = std::iter::successors(source, |cause| (*cause).source().map(|it| it as _));
    for cause in causes.take(MAX_CAUSES) {
        let cause = cause.to_string();
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}
