//! Removes the characters that a value picks up in a file or a terminal.

/// Removes white space and byte order marks from both ends of `text`.
///
/// This includes a file's final line break, and everything that Windows adds to a file.
#[must_use]
pub fn trimmed(text: &str) -> &str {
    text.trim_matches(|c: char| c.is_whitespace() || c == '\u{feff}')
}

/// Like [`trimmed`], but also removes one pair of quotes around the text, because some readers of
/// `.env` files leave them in the value.
#[must_use]
pub fn unquoted(text: &str) -> &str {
    let text = trimmed(text);
    ['"', '\'']
        .into_iter()
        .find_map(|quote| text.strip_circumfix(quote, quote))
        .map_or(text, str::trim)
}
