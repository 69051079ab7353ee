//! The header `Idempotency-Key`, and saved responses. Each input is tried as both.

#![no_main]

#[rustfmt::skip]
#[path = "../../../src/http/key.rs"]
mod key;
#[allow(dead_code)]
#[rustfmt::skip]
#[path = "../../../src/http/problem.rs"]
mod problem;
#[allow(dead_code)]
#[rustfmt::skip]
#[path = "../../../src/http/request.rs"]
mod request;
#[allow(dead_code)]
#[rustfmt::skip]
#[path = "../../../src/http/saved.rs"]
mod saved;

use bytes::Bytes;
use distlock_runtime::LockError;
use futures_util::FutureExt;
use http::{HeaderMap, HeaderValue, Response};
use http_body_util::{BodyExt, Full};

use self::request::{IDEMPOTENCY_KEY, idempotency_key};
use self::saved::SavedResponse;

libfuzzer_sys::fuzz_target!(|data: &[u8]| distlock_fuzz::with_memory_limit(data, check));

fn check(data: &[u8]) {
    check_key(data);
    if let Some(response) = replay(data) {
        check_response(response);
    }
    let mut response = Response::new(Bytes::copy_from_slice(data).into());
    response
        .headers_mut()
        .extend(HeaderValue::from_bytes(data).map(|value| (http::header::LOCATION, value)));
    check_response(response);
}

fn check_key(header: &[u8]) {
    let Some(key) = key_of(header) else { return };
    assert!(
        (1..=255).contains(&key.len()),
        "a key has {} bytes",
        key.len()
    );
    assert!(
        key.iter().all(|byte| (b' '..=b'~').contains(byte)),
        "{key:?} isn't printable"
    );
    let escaped = String::from_utf8_lossy(&key)
        .replace('\\', r"\\")
        .replace('"', r#"\""#);
    let quoted = format!("\"{escaped}\"");
    assert!(
        [key.as_slice(), quoted.as_bytes()].contains(&header.trim_ascii()),
        "a third spelling has the key {quoted}"
    );
    assert_eq!(key_of(quoted.as_bytes()), Some(key));
}

fn key_of(header: &[u8]) -> Option<Vec<u8>> {
    idempotency_key(&HeaderMap::from_iter([(
        IDEMPOTENCY_KEY,
        HeaderValue::from_bytes(header).ok()?,
    )]))
    .ok()
}

fn check_response(mut first: Response<Full<Bytes>>) {
    let saved = SavedResponse::of(&mut first).now_or_never().unwrap();
    let second = replay(&serde_json::to_vec(&saved).unwrap()).expect("a saved response replays");
    assert_eq!(second.status(), first.status());
    assert!(
        !second.headers().contains_key("set-cookie"),
        "a cookie is replayed"
    );
    // `Connection` names further headers that aren't saved.
    let kept = Some("location").filter(|_| !first.headers().contains_key("connection"));
    let names = second
        .headers()
        .keys()
        .map(http::HeaderName::as_str)
        .chain(kept);
    for name in names.filter(|name| *name != "idempotent-replayed") {
        assert_eq!(
            second.headers().get_all(name),
            first.headers().get_all(name)
        );
    }
    assert_eq!(body(second), body(first));
}

fn replay(json: &[u8]) -> Option<Response<Full<Bytes>>> {
    serde_json::from_slice::<SavedResponse>(json).ok()?.replay()
}

fn body(response: Response<Full<Bytes>>) -> Bytes {
    response
        .into_body()
        .collect()
        .now_or_never()
        .unwrap()
        .unwrap()
        .to_bytes()
}
