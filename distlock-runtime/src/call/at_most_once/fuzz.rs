//! Entry points for the fuzzers in `fuzz/`. Each function panics if its check fails.

#![allow(clippy::missing_panics_doc, reason = "a panic reports a finding")]

use std::time::Duration;

use serde_json::{Value, json};

use super::format::{OwnMark, StoredMark};
use crate::LockError;
use crate::call::saved::{SavedCall, saving, to_json};
use crate::request::{Identity, Request};

/// Parses `text` as a result record. If the record can be replayed, checks that it can also be
/// replayed after an operator has replaced its result.
pub fn result(text: &str) {
    let named = Identity {
        name: Some("pay".into()),
        ..Identity::default()
    };
    let unnamed = Identity {
        function: Some("shop::pay<&str>"),
        ..Identity::default()
    };
    for identity in [
        named,
        unnamed
            .with_fingerprint(&json!({"cents": 5}))
            .unwrap_or_default(),
    ] {
        let request = Request {
            identity,
            ..Request::nothing()
        };
        if let Ok(value) = replay(text, &request) {
            assert_resolves(text, &request, &value);
        }
    }
}

/// Parses `text` as a mark, and then checks that a mark survives a round trip with `text` as its
/// token, owner, name and fingerprint.
pub fn mark(text: &str) {
    assert_eq!(
        StoredMark::parse(text.to_owned()).is_none(),
        crate::store::is_cleared_mark(text),
        "a damaged mark must leave its key in doubt"
    );

    let value = serde_json::from_str(text).unwrap_or_else(|_| Value::from(text));
    let identity = Identity {
        name: Some(text.to_owned().into()),
        ..Identity::default()
    };
    let Ok(identity) = identity.with_fingerprint(&value) else {
        return;
    };
    let request = Request {
        identity,
        owner: text.into(),
        ..Request::nothing()
    };
    let ttl = Duration::from_secs(5);
    let token = crate::store::token::Token::new().as_str().to_owned();
    let written = OwnMark::new(&request, &token, ttl).running(ttl).text;
    let read = StoredMark::parse(written.clone())
        .map(|mark| (mark.token, mark.owner, mark.name, mark.horizon));
    assert_eq!(
        read,
        Some((token, text.to_owned(), Some(text.to_owned()), ttl))
    );
    assert_resolves(&written, &request, &value);
}

fn assert_resolves(text: &str, request: &Request, value: &Value) {
    let resolved = to_json(value, usize::MAX)
        .and_then(|json| Ok(SavedCall::parse(text)?.resolved(&json, Duration::ZERO)));
    let replayed =
        resolved.and_then(|record| replay(&record, request).map_err(|error| error.to_string()));
    assert_eq!(replayed.as_ref(), Ok(value));
}

fn replay(record: &str, request: &Request) -> Result<Value, LockError> {
    (saving().read)(record, request).flatten()
}
