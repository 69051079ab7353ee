//! The token that identifies a lock's holder in the store.

use std::fmt;

use arrayvec::ArrayString;
use uuid::Uuid;
use uuid::fmt::Hyphenated;

use crate::base::random;

/// The third group of a suspended lock's token. It starts with the UUID version for custom formats.
/// The other digits keep another program's version 8 UUIDs from being mistaken for such a token.
const SUSPENDED: &str = "8d15";

/// Returns whether `token` belongs to a suspended lock, under which no code is running.
pub(crate) fn is_suspended(token: &str) -> bool {
    token.split('-').nth(2) == Some(SUSPENDED)
}

/// The random UUID of one acquisition, as text. The store compares it on each renewal and release.
///
/// A counter would be cheaper, but if a running virtual machine were cloned, both copies would
/// produce the same tokens and could hold the same lock.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Token {
    text: ArrayString<{ Hyphenated::LENGTH }>,
    /// Whether this acquisition waits in the store's queue, or has waited there.
    pub(crate) waits: bool,
    /// See `Lock::asked_at`.
    pub(crate) asked_at: u64,
}

impl Token {
    pub(crate) fn new() -> Token {
        Token::of(random::uuid())
    }

    /// Creates the token of a suspended lock from the hash of its ticket.
    #[cfg(feature = "idempotent")]
    pub(crate) fn suspended(mut hash: [u8; 16]) -> Token {
        (hash[6], hash[7]) = (0x8d, 0x15);
        let uuid = uuid::Builder::from_bytes(hash).with_variant(uuid::Variant::RFC4122);
        Token::of(uuid.into_uuid())
    }

    fn of(uuid: Uuid) -> Token {
        let mut text = ArrayString::new();
        text.push_str(uuid.hyphenated().encode_lower(&mut [0; Hyphenated::LENGTH]));
        Token {
            text,
            waits: false,
            asked_at: 0,
        }
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.text
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::Token;

    #[test]
    fn tokens_are_not_sequential() {
        let [one, next] = [Token::new(), Token::new()];
        assert_ne!(one.as_str().get(..13), next.as_str().get(..13));
    }
}
