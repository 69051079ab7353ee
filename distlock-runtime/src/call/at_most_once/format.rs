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

/// A longer key is cut, and gets its hash, so that the suffix fits.
const MAX_WHOLE_KEY_BYTES: usize = 900;

pub(super) fn mark_key(key: &str) -> Key {
    let start = cut(key);
    let hash = if start == key {
        String::new()
    } else {
        hex(&Sha256::digest(key))
    };
    Key::new([start, &hash, MARK_SUFFIX].concat()).unwrap_or_else(|_| Key::nothing())
}

/// Returns the part of a key that the key of its mark begins with.
pub(super) fn cut(key: &str) -> &str {
    (0..=MAX_WHOLE_KEY_BYTES)
        .rev()
        .find_map(|end| key.get(..end.min(key.len())))
        .unwrap_or_default()
}

/// The mark of one attempt of this process.
pub(super) struct OwnMark {
    /// The members that never change, without the closing brace.
    head: String,
    /// For how long each write is kept.
    pub(super) keep: Duration,
    writes: AtomicU64,
}

impl OwnMark {
    /// `token` and `ttl` are those of the key's lock. In a nested call, an outer call holds that.
    pub(super) fn new(request: &Request, token: &str, ttl: Duration) -> OwnMark {
        // Nested calls share the token of their outer call.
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

    pub(super) fn is(&self, text: &str) -> bool {
        text.starts_with(&self.head)
    }
}

/// Returns for how long a mark is kept.
///
/// With the time of `idempotent`, the mark expires before the result, and needs no clean-up. But it
/// also has to outlast the lock of a crashed call and `settle`. So a short `idempotent` gets that
/// time on top, and then a successful call clears its mark.
fn keep(request: &Request, ttl: Duration) -> Duration {
    let keep = request.settings.idempotent.unwrap_or_default();
    let margin = ttl + request.settings.settle.unwrap_or_default();
    if keep >= 10 * margin {
        keep
    } else {
        keep + margin
    }
}

/// A mark that was read. A member that can't be read gets the value that keeps the doubt for
/// longest.
#[derive(Clone)]
pub(super) struct StoredMark {
    pub(super) text: String,
    pub(super) token: String,
    /// Set if the mark's own key has only a part of it.
    pub(super) key: Option<String>,
    pub(super) owner: String,
    /// The call's `name`, or else the path of its function.
    pub(super) name: Option<String>,
    pub(super) since: SystemTime,
    pub(super) keep: Duration,
    /// For how long after this write the body may still have run.
    pub(super) runs_for: Duration,
}

impl StoredMark {
    /// Returns `None` for a cleared mark.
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
