//! Extracts a placeholder's value from a key. This is the inverse of [`KeyBuilder`].
//!
//! Within a value, the first character of the following literal is always percent-encoded, so there
//! is only one way to split a key. The extracted values are then rendered again, and must produce
//! the same key.

use std::any::type_name;
use std::fmt::Display;
use std::str::FromStr;

use percent_encoding::percent_decode_str;

use super::key::KeyBuilder;

/// A template, such as `order:<shop>:{id:08}`.
#[derive(Default)]
struct Template<'a> {
    /// The literal before the first placeholder.
    prefix: String,
    placeholders: Vec<Placeholder<'a>>,
}

struct Placeholder<'a> {
    name: &'a str,
    /// The format spec, such as `08`. It is empty if there is none.
    format: &'a str,
    /// The literal text between this placeholder and the next.
    suffix: String,
}

/// Extracts the value of the placeholder `name` from a `key` that was built from `template`.
pub(super) fn value_in<T: FromStr + Display>(key: &str, template: &str, name: &str) -> Option<T> {
    let (text, format) = Template::parse(template)?.find(key, name)?;
    let value: T = text.parse().ok()?;

    // Accept the value only if we can reproduce its text exactly, because a misread ID could
    // wrongly clear an in-doubt key. For example, `{id:x}` writes 16 as `10`, which would parse as
    // ten.
    let is_exact = match format.parse::<u8>().map(usize::from) {
        _ if type_name::<T>() == type_name::<String>() => true,
        Ok(width) if format.starts_with('0') => format!("{value:0width$}") == text,
        _ => format.is_empty() && value.to_string() == text,
    };
    is_exact.then_some(value)
}

impl<'a> Template<'a> {
    /// Parses a template in the attribute's syntax. Returns `None` if a bracket is unmatched.
    fn parse(mut rest: &'a str) -> Option<Template<'a>> {
        let mut template = Template::default();
        while let Some(first) = rest.chars().next() {
            rest = rest.strip_prefix(first)?;
            match first {
                '<' | '>' | '{' | '}' if rest.starts_with(first) => {
                    template.push_literal(first);
                    rest = rest.strip_prefix(first)?;
                }
                '<' => rest = template.push_placeholder(rest, '<', '>')?,
                '{' => rest = template.push_placeholder(rest, '{', '}')?,
                '>' | '}' => return None,
                _ => template.push_literal(first),
            }
        }
        Some(template)
    }

    fn push_literal(&mut self, character: char) {
        match self.placeholders.last_mut() {
            Some(last) => last.suffix.push(character),
            None => self.prefix.push(character),
        }
    }

    /// Parses and adds the placeholder at the start of `text`. Returns the text after its closing
    /// bracket.
    fn push_placeholder(&mut self, text: &'a str, open: char, close: char) -> Option<&'a str> {
        // Track the nesting depth, because the expression can contain brackets, as in
        // `<order.id::<u8>()>`.
        let mut depth = 1;
        let (inside, rest) = text.split_once(|character| {
            depth += i32::from(character == open) - i32::from(character == close);
            depth == 0
        })?;

        let (name, format) = match inside.rsplit_once(':') {
            Some((name, format)) if !name.ends_with(':') => (name, format),
            _ => (inside, ""),
        };
        self.placeholders.push(Placeholder {
            name: name.trim(),
            format: format.trim(),
            suffix: String::new(),
        });
        Some(rest)
    }

    /// Returns the decoded text of the placeholder `name` in `key`, and its format.
    fn find(&self, key: &str, name: &str) -> Option<(String, &'a str)> {
        let mut rest = key.strip_prefix(&self.prefix)?;
        let mut rebuilt = KeyBuilder::new().literal(&self.prefix);
        let mut found = None;

        for placeholder in &self.placeholders {
            let (encoded, after) = split_value(rest, &placeholder.suffix)?;
            let text = percent_decode_str(encoded).decode_utf8().ok()?;
            rest = after;

            rebuilt = match placeholder.suffix.chars().next() {
                Some(next) => rebuilt.value("", &text, next).literal(&placeholder.suffix),
                None => rebuilt.last_value("", &text),
            };
            if placeholder.name == name {
                found = Some((text.into_owned(), placeholder.format));
            }
        }

        if rebuilt.finish().ok()?.into_key().as_str() != key {
            return None;
        }
        found
    }
}

/// Splits `text` at the literal `suffix`. Returns the encoded value before the literal, and the
/// remaining text after it.
fn split_value<'a>(text: &'a str, suffix: &str) -> Option<(&'a str, &'a str)> {
    let Some(separator) = suffix.chars().next() else {
        return Some((text, ""));
    };

    let mut characters = text.char_indices();
    loop {
        let (index, character) = characters.next()?;
        let (value, mut rest) = text.split_at(index);

        // `%%` stands for a `%` at the start of a literal. Any other `%` starts an escape, so skip
        // its two hex digits to avoid mistaking one of them for the separator.
        if rest.starts_with("%%") {
            rest = rest.strip_prefix('%')?;
        } else if character == '%' {
            characters.nth(1);
            continue;
        }

        if character == separator {
            return Some((value, rest.strip_prefix(suffix)?));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_with_special_characters_round_trip() {
        let values = [
            "7", "a:b", "50%", "%3A", "%%", "é→", "a\nb", " x ", "2A", "<{}>", "-",
        ];
        for separator in [":", "::", "%", "%25", "2", "A-", "→"] {
            let template = format!("k<<<a>{separator}{{ b.id }}");
            let next = separator.chars().next().unwrap();

            for (a, b) in values.iter().flat_map(|a| values.map(|b| (*a, b))) {
                let key = KeyBuilder::new().literal("k<").value("a", a, next);
                let key = key.literal(separator).last_value("b", b);
                let key = key.finish().unwrap().into_key();

                let read = |name| value_in::<String>(key.as_str(), &template, name);
                assert_eq!(read("a").as_deref(), Some(a), "{key} of {template}");
                assert_eq!(read("b.id").as_deref(), Some(b), "{key} of {template}");
            }
        }
    }

    #[test]
    fn a_value_is_returned_only_if_it_reproduces_the_key() {
        for (key, template, expected) in [
            ("order:7", "order:<id>", Some(7)),
            ("order:7:refund", "order:{id}:refund", Some(7)),
            ("order:007", "order:{id:03}", Some(7)),
            ("x:7", "<shop.name::<u8>()>:<id>", Some(7)),
            ("order:007", "order:<id>", None),
            ("order:+7", "order:<id>", None),
            ("order:%37", "order:<id>", None),
            ("order:10", "order:{id:x}", None),
            ("order:7:refund", "order:<id>", None),
            ("order:7:refunds", "order:<id>:refund", None),
            ("refund:7", "order:<id>", None),
            ("order:7", "order:<order>", None),
            ("order:7", "order:<id", None),
            ("order:7:", "order:<id>:<payment>", None),
        ] {
            assert_eq!(
                value_in::<u64>(key, template, "id"),
                expected,
                "{key} of {template}"
            );
        }
    }
}
