//! Parses the value of the `Idempotency-Key` header.
//!
//! `tests/it` includes this file to run its tests, so it can't import anything from this crate.

use sfv::{Item, Parser};

const MAX_KEY_BYTES: usize = 255;

/// Parses the header's value. Stripe's clients send the key without quotes, while clients that
/// follow the IETF draft send it as an RFC 8941 quoted string.
pub(super) fn parse(value: &[u8]) -> Option<Vec<u8>> {
    let key = match value.trim_ascii() {
        // Ignore any parameters after the string, because the IETF draft doesn't define any.
        item @ [b'"', ..] => Parser::new(item)
            .parse::<Item>()
            .ok()?
            .bare_item
            .as_string()?
            .as_str()
            .into(),
        // Reject spaces, because they can mean that a proxy merged two headers by joining them with
        // a comma and a space.
        bare if bare.iter().all(u8::is_ascii_graphic) && !is_repeated(bare) => bare.to_vec(),
        _ => return None,
    };

    Some(key).filter(|key| key.len() <= MAX_KEY_BYTES && !key.trim_ascii().is_empty())
}

/// Returns whether a value consists of several copies of the same header, joined by commas without
/// spaces. If we accepted such a value, it would look like a new key, and the handler would run
/// again.
fn is_repeated(value: &[u8]) -> bool {
    // The key itself may contain commas, so look for a repeating group of parts of any length.
    let parts: Vec<_> = value
        .split(|byte| *byte == b',')
        .take(MAX_KEY_BYTES)
        .collect();
    (1..=parts.len() / 2).any(|length| {
        let mut groups = parts.chunks(length);
        groups.all(|group| Some(group) == parts.get(..length))
    })
}

#[cfg(test)]
mod tests {
    use super::parse;

    fn quoted(key: &[u8]) -> Vec<u8> {
        let escaped = String::from_utf8_lossy(key)
            .replace('\\', r"\\")
            .replace('"', r#"\""#);
        format!("\"{escaped}\"").into_bytes()
    }

    #[test]
    fn bare_and_quoted_forms_parse_to_the_same_key() {
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..2_000 {
            let key: Vec<u8> = (0..random.usize(1..300))
                .map(|_| random.u8(b'!'..=b'~'))
                .collect();
            let expected = Some(&key).filter(|key| key.len() <= 255);
            assert_eq!(parse(&quoted(&key)).as_ref(), expected);
            assert!(key.starts_with(b"\"") || parse(&key).as_ref() == expected);
        }
    }

    #[test]
    fn parameters_after_a_quoted_key_are_ignored() {
        for value in [r#""a";v=1"#, r#""a"; x;y="b, c""#] {
            assert_eq!(parse(value.as_bytes()), Some(b"a".to_vec()), "{value}");
        }
        for value in [r#""a";v=1, "b""#, r#""a";"#, r#""a" v"#] {
            assert_eq!(parse(value.as_bytes()), None, "{value}");
        }
    }

    /// Accepting any form other than bare or quoted could make two different keys parse as equal.
    #[test]
    fn only_bare_and_quoted_keys_are_accepted() {
        let (mut random, mut accepted) = (fastrand::Rng::with_seed(1), 0);
        for _ in 0..50_000 {
            let value: Vec<u8> = (0..random.usize(..7))
                .filter_map(|_| random.choice(*b"\"\"\\a, \t\n\x7f\xe9"))
                .collect();
            let Some(key) = parse(&value) else { continue };
            let is_bare = value.trim_ascii() == key && key.iter().all(u8::is_ascii_graphic);
            assert!(is_bare || value.trim_ascii() == quoted(&key), "{value:?}");
            assert!(
                key.iter().all(|byte| (b' '..=b'~').contains(byte))
                    && key.iter().any(u8::is_ascii_graphic)
            );
            accepted += 1;
        }
        assert!(accepted > 1_000, "{accepted}");
    }
}
