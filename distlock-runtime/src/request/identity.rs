//! The identity of an idempotent call: a saved result is replayed only to a call that matches it.

use std::borrow::Cow;
use std::fmt;

use crate::LockError;
use crate::types::error::invalid;

/// The maximum length of the option `name`.
const MAX_NAME_BYTES: usize = 1_024;

/// The values that distinguish an idempotent call from other calls with the same key.
#[derive(Debug, Default)]
pub(crate) struct Identity {
    /// The option `name`, which replaces the function's path in comparisons.
    pub(crate) name: Option<Cow<'static, str>>,
    /// The path of the function. `None` for a call without the attribute.
    pub(crate) function: Option<&'static str>,
    pub(crate) fingerprint: Option<Box<Fingerprint>>,
    /// Set for the default fingerprint of `#[once]`.
    pub(crate) parameters: Option<Box<Parameters>>,
    pub(crate) result_type: Option<ResultType>,
}

impl Identity {
    /// Validates and sets the name.
    pub(crate) fn named(self, name: Cow<'static, str>) -> Result<Identity, LockError> {
        if name.trim().is_empty() || name.len() > MAX_NAME_BYTES {
            return Err(invalid(
                "name",
                format!("it must have 1 to {MAX_NAME_BYTES} bytes, and not be blank"),
            ));
        }

        Ok(Identity {
            name: Some(name),
            ..self
        })
    }
}

/// A hash of the arguments that must be equal in a retry.
pub(crate) struct Fingerprint {
    /// The SHA-256 of the canonical form.
    pub(crate) digest: [u8; 32],
    /// The same value as a record of format 1 stores it. Only compared, never written.
    pub(crate) in_format_1: Option<String>,
}

/// The parameters of a call, for a comparison by name.
pub(crate) struct Parameters {
    /// Sorted by name.
    pub(crate) each: Vec<Parameter>,
    /// The fingerprints that the call would have had before some of its parameters were added.
    pub(crate) earlier: Vec<Option<Fingerprint>>,
}

pub(crate) struct Parameter {
    pub(crate) name: &'static str,
    pub(crate) role: Role,
    pub(crate) is_secret: bool,
    pub(crate) is_null: bool,
    /// The SHA-256 of the value, if that is known.
    pub(crate) digest: Option<[u8; 32]>,
}

/// The part that a parameter has in the default fingerprint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(feature = "idempotent"), allow(unreachable_pub))]
pub enum Role {
    /// A retry must have the same value.
    Compared,
    /// The key shows the value, or a part of it. It is compared if both calls could serialize it.
    InKey,
    /// A retry may have another value.
    Skipped,
}

/// Prints no field, as for a [`Fingerprint`].
impl fmt::Debug for Parameters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Parameters").finish_non_exhaustive()
    }
}

/// Prints no field, because a fingerprint may contain a card number.
impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fingerprint").finish_non_exhaustive()
    }
}

/// The type that a replay returns, as type-erased functions.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResultType {
    pub(crate) name: fn() -> &'static str,
    /// Parses JSON as a replay does, and returns the exact encoding of the parsed value.
    pub(crate) read_back: fn(&str) -> Result<Vec<u8>, String>,
}
