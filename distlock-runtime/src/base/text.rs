//! Escapes untrusted text for logs and error messages.

use std::fmt::{self, Write};

/// The number of characters after which a string is truncated. This is enough for any valid key.
const MAX_CHARS: usize = 1_024;

/// Displays untrusted text on a single line, so that it can't forge a log entry. Control characters
/// are escaped, and long strings are truncated.
pub(crate) struct OneLine<'a>(pub(crate) &'a str);

impl fmt::Display for OneLine<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut rest = self.0.chars();
        for character in rest.by_ref().take(MAX_CHARS) {
            if character.is_control() || is_invisible(character) {
                write!(f, "{}", character.escape_default())?;
            } else {
                f.write_char(character)?;
            }
        }

        if rest.next().is_some() {
            f.write_str("..")
        } else {
            Ok(())
        }
    }
}

/// Returns whether `character` is a Unicode line separator, bidirectional override or byte order
/// mark, which `char::is_control` doesn't cover.
fn is_invisible(character: char) -> bool {
    matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{feff}')
}
