//! The environment variables that stand in for options. An empty one is unset.

use std::env;
use std::ffi::OsString;
use std::fmt::Display;
use std::path::PathBuf;

use crate::failure::{Failure, USAGE};

/// Returns the option if it was given, and else the variable. The error doesn't quote the value, which may be a secret.
pub(crate) fn option_or<T: Clone, E: Display>(
    option: Option<&T>,
    variable: &str,
    parse: fn(&str) -> Result<T, E>,
) -> Result<Option<T>, Failure> {
    let invalid = |reason: &dyn Display| Failure::with(USAGE, format!("invalid value in {variable}: {reason}"));
    let (None, Some(value)) = (option, cleaned(variable)) else { return Ok(option.cloned()) };
    let text = value.to_str().ok_or_else(|| invalid(&"it isn't UTF-8"))?;
    parse(text).map(Some).map_err(|reason| invalid(&reason))
}

/// Does the same for a path, which need not be UTF-8.
pub(crate) fn path_or(option: Option<&PathBuf>, variable: &str) -> Option<PathBuf> {
    option.cloned().or_else(|| cleaned(variable).map(PathBuf::from))
}

fn cleaned(variable: &str) -> Option<OsString> {
    let value = match env::var_os(variable)?.into_string() {
        Ok(text) => unquoted(&text).into(),
        Err(bytes) => bytes,
    };
    (!value.is_empty()).then_some(value)
}

/// Removes what comes along from files and terminals, as the library does for a URL.
pub(crate) fn unquoted(text: &str) -> &str {
    let text = text.trim_start_matches('\u{feff}').trim();
    ['"', '\''].into_iter().find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote)).map_or(text, str::trim)
}
