//! Detects a key template that was passed to the builder without being filled in.
//!
//! A key can contain any text, so the rule is narrow. The placeholder has to be a whole part of the
//! key, and has to look like a variable or a field.

use super::key::invalid;
use crate::LockError;

/// The characters that separate the parts of a key.
const SEPARATORS: [char; 6] = [':', '/', '-', '_', '.', '='];

/// Fails if `key` contains a placeholder, such as `<id>` in `order:<id>`.
pub(crate) fn reject_unfilled(key: &str) -> Result<(), LockError> {
    let mut starts = key.match_indices(['<', '{']).map(|(start, _)| start);
    let Some(placeholder) = starts.find_map(|start| placeholder_at(key, start)) else {
        return Ok(());
    };

    let reason = format!(
        "`{placeholder}` wasn't replaced with a value, so every call would return the first call's \
         result; fill it in, for example with `distlock::key!`. If the brackets do belong to the \
         key, write each of them twice in that macro, which keeps the same key"
    );
    Err(invalid(key.to_owned(), reason))
}

/// Returns the placeholder whose opening bracket is at `start`, if there is one.
fn placeholder_at(key: &str, start: usize) -> Option<&str> {
    let (before, rest) = key.split_at_checked(start)?;
    let is_in_name = |it: char| matches!(it, 'a'..='z' | '0'..='9' | '_' | '.');
    let inside = rest.get(1..)?;
    let (name, closing) = inside.split_at_checked(inside.find(|it| !is_in_name(it))?)?;
    let (placeholder, after) = rest.split_at_checked(name.len() + 2)?;

    let is_placeholder = if rest.starts_with('<') {
        closing.starts_with('>') && name.starts_with(|it: char| it.is_ascii_lowercase())
    } else {
        // Braces are also a Redis hash tag, as in `{tenant}:order:7`, which is never called `id`.
        closing.starts_with('}') && name.rsplit(['_', '.']).next() == Some("id")
    };
    let is_whole_part = (before.is_empty() || before.ends_with(SEPARATORS))
        && (after.is_empty() || after.starts_with(SEPARATORS));

    (is_placeholder && is_whole_part).then_some(placeholder)
}

#[cfg(test)]
mod tests {
    use super::reject_unfilled;

    #[test]
    fn a_placeholder_is_named_in_the_error() {
        for (key, placeholder) in [
            ("order:<id>", "<id>"),
            ("<order.id>", "<order.id>"),
            ("shop:7:order-<order_no>:refund", "<order_no>"),
            ("{shop}:order:{id}", "{id}"),
            ("é/{self.order_id}/pay", "{self.order_id}"),
        ] {
            let error = reject_unfilled(key).unwrap_err().to_string();
            assert!(
                error.contains(&format!("`{placeholder}` wasn't")),
                "{error}"
            );
        }
    }

    #[test]
    fn other_brackets_are_part_of_the_key() {
        for key in [
            "order:7",
            "mail:<a1b2@example.org>",
            "mail:Ann <ann>",
            "cache:Vec<u8>",
            "post:<b>sale</b>",
            "{tenant}:order:7",
            "{paid}:7",
            r#"query:{"id":7}"#,
            "rule:<7>",
            "rule:<>",
            "rule:a<",
            "rule:<id",
            "rule:<idé",
        ] {
            assert!(reject_unfilled(key).is_ok(), "{key}");
        }
    }
}
