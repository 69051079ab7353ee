//! The key and the text of a mark. `docs/reference/formats.md` describes both.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};

use crate::call::saved::{Record, hex, identity_members, member};
use crate::clock::{from_unix_millis, unix_millis};
use crate::key::Key;
use crate::options::Options;
use crate::request::Request;
use crate::store::MARK_SUFFIX;

/// The text of a mark whose attempt has had no effect. It counts as no mark.
pub(super) const CLEARED: &str = r#"{"mark":1,"state":"cleared"}"#;

/// The longest key that its mark's key contains in full. A longer one is truncated and gets its
/// hash appended, so that the suffix fits.
const MAX_WHOLE_KEY_BYTES: usize = 900;

/// Returns the key under which the mark of `key` is saved.
pub(super) fn mark_key(key: &str) -> Key {
    let start = cut(key);
    let hash = if start == key {
        String::new()
    } else {
        hex(&Sha256::digest(key))
    };
    Key::new([start, &hash, MARK_SUFFIX].concat()).unwrap_or_else(|_| Key::nothing())
}

/// Truncates a key to [`MAX_WHOLE_KEY_BYTES`], at a character boundary.
pub(super) fn cut(key: &str) -> &str {
    (0..=MAX_WHOLE_KEY_BYTES)
        .rev()
        .find_map(|end| key.get(..end.min(key.len())))
        .unwrap_or_default()
}

/// The mark of one attempt of this process.
pub(super) struct OwnMark {
    /// The JSON members that never change, without the closing brace.
    head: String,
    /// How long the store keeps each write.
    pub(super) keep: Duration,
    /// The sequence number of the next write.
    writes: AtomicU64,
}

impl OwnMark {
    /// Creates the mark of a new attempt. `token` and `ttl` belong to the key's lock, which in a
    /// nested call is that of an outer call.
    pub(super) fn new(request: &Request, token: &str, ttl: Duration) -> OwnMark {
        // Nested calls share the token of their outer call, so the token alone doesn't identify an
        // attempt.
        static ATTEMPTS: AtomicU64 = AtomicU64::new(0);
        let key = request.keys.given_first().as_str();
        let keep = keep(request, ttl);
        let mut head = Vec::with_capacity(384);
        member(&mut head, "mark", Some(1));
        member(&mut head, "token", Some(token));
        member(
            &mut head,
            "attempt",
            Some(ATTEMPTS.fetch_add(1, Ordering::Relaxed)),
        );
        member(
            &mut head,
            "key",
            Some(key).filter(|key| key.len() > MAX_WHOLE_KEY_BYTES),
        );
        member(&mut head, "owner", Some(&*request.owner));
        member(&mut head, "since", Some(unix_millis()));
        member(&mut head, "ttl", Some(ttl.as_millis()));
        member(&mut head, "keep", Some(keep.as_millis()));
        identity_members(&mut head, request, token);
        OwnMark {
            head: String::from_utf8(head).unwrap_or_default(),
            keep,
            writes: AtomicU64::new(0),
        }
    }

    /// Returns the text of the next write. No two are equal, so a comparison of texts notices each
    /// write.
    pub(super) fn text(&self, is_running: bool) -> String {
        let state = if is_running { "running" } else { "ended" };
        format!(
            r#"{},"write":{},"state":"{state}"}}"#,
            self.head,
            self.writes.fetch_add(1, Ordering::Relaxed)
        )
    }

    /// Returns whether `text` is a write of this mark.
    pub(super) fn is(&self, text: &str) -> bool {
        text.starts_with(&self.head)
    }
}

/// Returns how long a mark is kept.
///
/// If it is kept for the time of `idempotent`, the mark expires before the result, and needn't be
/// cleared. But it also has to outlast the lock of a crashed call, plus `settle`. So a short
/// `idempotent` gets that margin on top, and then a successful call clears its mark.
fn keep(request: &Request, ttl: Duration) -> Duration {
    let keep = request.settings.idempotent.unwrap_or_default();
    let margin = ttl + request.settings.settle.unwrap_or_default();
    if keep >= 10 * margin {
        keep
    } else {
        keep + margin
    }
}

/// A mark that was read from the store. An unreadable member gets the value that keeps the key in
/// doubt for longest.
#[derive(Clone)]
pub(super) struct StoredMark {
    pub(super) text: String,
    pub(super) token: String,
    /// The call's key, if the mark's own key has only its beginning.
    pub(super) key: Option<String>,
    pub(super) owner: String,
    /// The call's `name`, or else the path of its function.
    pub(super) name: Option<String>,
    pub(super) since: SystemTime,
    pub(super) keep: Duration,
    /// How long after this write the body may still have run.
    pub(super) runs_for: Duration,
}

impl StoredMark {
    /// Parses a mark. Returns `None` for a cleared one.
    pub(super) fn parse(text: String) -> Option<StoredMark> {
        if text == CLEARED {
            return None;
        }
        let record = Record::parse(&text).ok();
        let record = record.as_ref();
        let millis = |name| get(record, name).map(Duration::from_millis);
        let has_ended = get::<String>(record, "state").is_some_and(|state| state == "ended");
        Some(StoredMark {
            token: get(record, "token").unwrap_or_default(),
            key: get(record, "key"),
            owner: get(record, "owner").unwrap_or_else(|| "an unknown process".to_owned()),
            name: get(record, "name").or_else(|| get(record, "function")),
            since: get(record, "since")
                .and_then(from_unix_millis)
                .unwrap_or(UNIX_EPOCH),
            keep: millis("keep").unwrap_or_default(),
            runs_for: if has_ended {
                Duration::ZERO
            } else {
                millis("ttl").unwrap_or(Options::MAX_TTL)
            },
            text,
        })
    }
}

fn get<T: DeserializeOwned>(record: Option<&Record<'_>>, name: &str) -> Option<T> {
    record?.get(name).ok()?
}
