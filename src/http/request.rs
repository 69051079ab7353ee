//! Extracts the idempotency key, the body and the fingerprint from a request.
//!
//! The hashes are part of the storage format, which is described in `FORMATS.md`.

use std::error::Error;

use bytes::Bytes;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body::Body;
use http_body_util::{BodyExt, LengthLimitError, Limited};
use sfv::{Item, Parser};
use sha2::{Digest, Sha256};

use super::problem::Problem;

pub(super) type BoxError = Box<dyn Error + Send + Sync>;

pub(super) const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

const MAX_KEY_BYTES: usize = 255;

/// Returns the key from the `Idempotency-Key` header, which must occur exactly once.
pub(super) fn idempotency_key(headers: &HeaderMap) -> Result<Vec<u8>, Problem> {
    let mut values = headers.get_all(IDEMPOTENCY_KEY).iter();
    match (values.next(), values.next()) {
        (None, _) => Err(Problem::KeyMissing),
        (Some(value), None) => parse(value.as_bytes()).ok_or(Problem::KeyInvalid),
        (Some(_), Some(_)) => Err(Problem::KeyInvalid),
    }
}

/// Parses the header's value. Stripe's clients send the key without quotes, while clients that
/// follow the IETF draft send it as an RFC 8941 quoted string.
fn parse(value: &[u8]) -> Option<Vec<u8>> {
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

/// Returns the lock's key: the layer's name, and a hash of the scope and the idempotency key.
///
/// Hashing limits the key's length, and keeps any secret in the scope out of the store and the
/// logs. A line break is an unambiguous separator, because an idempotency key can't contain one.
pub(super) fn lock_key(name: &str, scope: &str, key: &[u8]) -> String {
    let hash = Sha256::new()
        .chain_update(scope)
        .chain_update("\n")
        .chain_update(key);
    format!("{name}:{}", hex(&hash.finalize()))
}

/// Buffers the body, up to `limit` bytes. If the body declares a larger size, it is rejected
/// without being read.
pub(super) async fn body<B: Body<Error: Into<BoxError>>>(
    head: &Parts,
    body: B,
    limit: usize,
) -> Result<Bytes, Problem> {
    let declared = head
        .headers
        .get(CONTENT_LENGTH)
        .and_then(|length| length.to_str().ok()?.parse().ok());
    if body.size_hint().lower().max(declared.unwrap_or(0)) > limit as u64 {
        return Err(Problem::RequestTooLarge);
    }

    match Limited::new(body, limit).collect().await {
        Ok(collected) => Ok(collected.to_bytes()),
        Err(error) if is_over_limit(&*error) => Err(Problem::RequestTooLarge),
        Err(_) => Err(Problem::RequestUnreadable),
    }
}

/// Returns whether the error was caused by a body size limit, either ours or an outer layer's.
fn is_over_limit(error: &(dyn Error + 'static)) -> bool {
    error.is::<LengthLimitError>() || error.source().is_some_and(is_over_limit)
}

/// Hashes the query, the `Content-Type` and the body. This is the part of the fingerprint that the
/// application can replace.
///
/// Line breaks are unambiguous separators, because only the body can contain them.
pub(super) fn content(head: &Parts, body: &[u8]) -> [u8; 32] {
    let content_type = head
        .headers
        .get(CONTENT_TYPE)
        .map(HeaderValue::as_bytes)
        .unwrap_or_default();
    Sha256::new()
        .chain_update(head.uri.query().unwrap_or_default())
        .chain_update("\n")
        .chain_update(content_type)
        .chain_update("\n")
        .chain_update(body)
        .finalize()
        .into()
}

/// Returns the request's fingerprint: a hash of its method, its path and `content`.
pub(super) fn fingerprint(head: &Parts, content: [u8; 32]) -> String {
    let hash = Sha256::new()
        .chain_update(head.method.as_str())
        .chain_update("\n")
        .chain_update(head.uri.path());
    hex(&hash.chain_update("\n").chain_update(content).finalize())
}

fn hex(hash: &[u8]) -> String {
    hash.iter()
        .flat_map(|byte| [byte >> 4, byte & 15])
        .filter_map(|digit| char::from_digit(digit.into(), 16))
        .collect()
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
    fn a_key_is_the_same_bare_and_quoted() {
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
    fn parameters_are_no_part_of_a_quoted_key() {
        for value in [r#""a";v=1"#, r#""a"; x;y="b, c""#] {
            assert_eq!(parse(value.as_bytes()), Some(b"a".to_vec()), "{value}");
        }
        for value in [r#""a";v=1, "b""#, r#""a";"#, r#""a" v"#] {
            assert_eq!(parse(value.as_bytes()), None, "{value}");
        }
    }

    /// So no two keys are taken for one.
    #[test]
    fn only_these_two_forms_are_accepted() {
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
