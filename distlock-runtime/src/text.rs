use std::fmt::{self, Write};

/// In characters. No key is longer.
const MAX_CHARS: usize = 1_024;

/// A text that others have chosen. It stays in one line, so that it can't look like another entry
/// of a log, and it's cut if it's too long.
pub(crate) struct OneLine<'a>(pub(crate) &'a str);

impl fmt::Display for OneLine<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut rest = self.0.chars();
        for character in rest.by_ref().take(MAX_CHARS) {
            if character.is_control() || is_break_or_bidi(character) {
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

/// Whether a character ends a line, or changes the direction of the text behind it, without being a
/// control character.
fn is_break_or_bidi(character: char) -> bool {
    matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}
