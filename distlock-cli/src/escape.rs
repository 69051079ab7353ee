//! Escapes texts from the store, so that they can't control the terminal.

/// Escapes unsafe characters as Rust does, such as `\n` or `\u{1b}`.
pub(crate) fn printable(text: &str) -> String {
    escaped(text, |text, c| text.extend(c.escape_default()))
}

/// Applies `escape` to control characters, line separators and bidirectional formatting characters.
pub(crate) fn escaped(text: &str, escape: impl Fn(&mut String, char)) -> String {
    let mut safe = String::with_capacity(text.len());
    for c in text.chars() {
        if c.is_control()
            || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}')
            || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
        {
            escape(&mut safe, c);
        } else {
            safe.push(c);
        }
    }
    safe
}
