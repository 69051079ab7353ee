//! Escapes strings from the store, so that they can't control the terminal or hide anything.

/// Replaces characters that could control the terminal with Rust escapes, such as `\n` or `\u{1b}`.
pub(crate) fn printable(text: &str) -> String {
    escaped(text, controls_terminal, |text, c| {
        text.extend(c.escape_default());
    })
}

/// Applies `escape` to each character for which `needs_escape` returns true.
pub(crate) fn escaped(
    text: &str,
    needs_escape: impl Fn(char) -> bool,
    escape: impl Fn(&mut String, char),
) -> String {
    let mut safe = String::with_capacity(text.len());
    for c in text.chars() {
        if needs_escape(c) {
            escape(&mut safe, c);
        } else {
            safe.push(c);
        }
    }
    safe
}

/// Returns whether `c` is a control character, a line separator or a bidirectional formatting
/// character.
pub(crate) fn controls_terminal(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}')
        || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Returns whether `c` controls the terminal, looks like a space without being one, or isn't
/// displayed at all. Most of the ranges are Unicode's default ignorable code points.
pub(crate) fn is_invisible(c: char) -> bool {
    controls_terminal(c)
        || (c.is_whitespace() && c != ' ')
        || matches!(
            c,
            '\u{ad}'
                | '\u{34f}'
                | '\u{115f}'..='\u{1160}'
                | '\u{17b4}'..='\u{17b5}'
                | '\u{180b}'..='\u{180f}'
                | '\u{200b}'..='\u{200d}'
                | '\u{2060}'..='\u{206f}'
                | '\u{2800}'
                | '\u{3164}'
                | '\u{fe00}'..='\u{fe0f}'
                | '\u{feff}'
                | '\u{ffa0}'
                | '\u{fff0}'..='\u{fffc}'
                | '\u{13430}'..='\u{1343f}'
                | '\u{1bca0}'..='\u{1bca3}'
                | '\u{1d159}'
                | '\u{1d173}'..='\u{1d17a}'
                | '\u{e0000}'..='\u{e0fff}'
        )
}
