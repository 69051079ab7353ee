//! Extracts the idempotency key, the body and the fingerprint from a request.
//!
//! The hashes are part of the storage format, which is described in `FORMATS.md`.

use std::error::Error;

use bytes::Bytes;
use distlock_runtime::private::hex;
use http::header::CONTENT_TYPE;
use http::request::Parts;
use http::{HeaderMap, HeaderName, HeaderValue};
use http_body::Body;
use http_body_util::LengthLimitError;
use sha2::{Digest, Sha256};

use super::body::{BoxError, buffer, declared_length};
use super::key::parse;
use super::problem::Problem;

pub(super) const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");

/// Returns whether a request uses gRPC or one of its variants, such as `application/grpc+proto` or
/// `application/grpc-web`.
pub(super) fn is_grpc(headers: &HeaderMap) -> bool {
    const GRPC: &[u8] = b"application/grpc";

    headers.get_all(CONTENT_TYPE).iter().any(|content_type| {
        let start = content_type.as_bytes().get(..GRPC.len());
        start.is_some_and(|start| start.eq_ignore_ascii_case(GRPC))
    })
}

/// Returns the key from the `Idempotency-Key` header, which must occur exactly once.
pub(super) fn idempotency_key(headers: &HeaderMap) -> Result<Vec<u8>, Problem> {
    let mut values = headers.get_all(IDEMPOTENCY_KEY).iter();
    match (values.next(), values.next()) {
        (None, _) => Err(Problem::KeyMissing),
        (Some(value), None) => parse(value.as_bytes()).ok_or(Problem::KeyInvalid),
        (Some(_), Some(_)) => Err(Problem::KeyInvalid),
    }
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

/// Buffers the body and its trailers, up to `limit` bytes. If the body declares a larger size, it is rejected
/// without being read.
pub(super) async fn body<B: Body<Error: Into<BoxError>>>(
    head: &Parts,
    body: B,
    limit: usize,
) -> Result<(Bytes, Option<HeaderMap>), Problem> {
    let declared = declared_length(&head.headers);
    if body.size_hint().lower().max(declared.unwrap_or(0)) > limit as u64 {
        return Err(Problem::RequestTooLarge);
    }

    let known = body.size_hint().exact();
    let (bytes, trailers) = match buffer(body, limit).await {
        Ok(buffered) => buffered,
        Err(error) if is_over_limit(&*error) => return Err(Problem::RequestTooLarge),
        Err(_) => return Err(Problem::RequestUnreadable),
    };

    // An HTTP/2 reset can end a body early without an error. Trust the body's own length over the
    // header, because an outer layer may have replaced the body.
    if known
        .or(declared)
        .is_some_and(|length| (bytes.len() as u64) < length)
    {
        return Err(Problem::RequestUnreadable);
    }
    Ok((bytes, trailers))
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
        .map_or_default(HeaderValue::as_bytes);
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

/// Returns the keyed form of a fingerprint. Without the idempotency key, nobody can use this form
/// to test a guess of the request's body.
pub(super) fn keyed_fingerprint(key: &[u8], fingerprint: &str) -> String {
    let hash = Sha256::new().chain_update(key).chain_update("\n");
    hex(&hash.chain_update(fingerprint).finalize())
}
