use std::borrow::Cow;
use std::fmt;

use crate::LockError;
use crate::error::invalid;

/// The longest name, in bytes.
const MAX_NAME_BYTES: usize = 1_024;

/// What tells an idempotent call from others with the same key.
#[derive(Debug, Default)]
pub(crate) struct Identity {
    pub(crate) name: Option<Cow<'static, str>>,
    /// The path of the function. Nothing without the attribute.
    pub(crate) function: Option<&'static str>,
    pub(crate) fingerprint: Option<Box<Fingerprint>>,
    pub(crate) result_type: Option<ResultType>,
}

impl Identity {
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

/// What must be equal in a retry.
pub(crate) struct Fingerprint {
    /// The SHA-256 of the canonical form.
    pub(crate) digest: [u8; 32],
    /// What a record of format 1 has for the same value. It is only compared, and never stored.
    pub(crate) in_format_1: String,
}

/// Shows nothing, because a fingerprint may contain a card number.
impl fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fingerprint").finish_non_exhaustive()
    }
}

/// The type that a replay returns.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ResultType {
    pub(crate) name: fn() -> &'static str,
    /// Reads JSON as a replay does, and returns the exact form of that value.
    pub(crate) read_back: fn(&str) -> Result<Vec<u8>, String>,
}
