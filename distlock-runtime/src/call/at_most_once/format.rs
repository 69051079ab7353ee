//! The format of a mark's key and value. Both are documented in `FORMATS.md`.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::de::DeserializeOwned;
use sha2::{Digest, Sha256};

use crate::Doubt;
use crate::base::clock::{from_unix_millis, unix_millis, wall_time};
use crate::base::redact::redact_urls;
use crate::call::saved::{SavedCall, hex, identity_members, member, token_member};
use crate::request::Request;
use crate::store::{CLEARED_END, CLEARED_MARK, MARK_SUFFIX, is_cleared_mark};
use crate::types::options::Options;

/// How long a cleared mark is stored. During this time, the store rejects any first write that was
/// still in flight. A write that arrives after this time wrongly puts the key in doubt, but never
/// causes work to be repeated.
const CLEARED_KEEP: Duration = Duration::from_secs(60);

/// The maximum number of bytes of a key to include in its mark's key. A longer key is truncated to
/// leave room for the suffix, and its hash is appended.
const MAX_WHOLE_KEY_BYTES: usize = 900;

/// The maximum length of the error text in a mark.
const MAX_ERROR_BYTES: usize = 256;

/// The separator between the two parts of a mark's JSON: the head, which identifies the attempt,
/// and the tail, which changes with each write.
const TAIL: &str = r#","ttl":"#;

/// Returns the key under which the mark of `key` is saved.
pub(in crate::call) fn mark_key(key: &str) -> String {
    with_suffix(key, MARK_SUFFIX)
}

/// Returns the key under which an attempt reports that its mark is outdated (see `horizon.rs`).
pub(super) fn outdated_key(key: &str) -> String {
    with_suffix(key, "%distlock.outdated")
}

fn with_suffix(key: &str, suffix: &str) -> String {
    let mut name = String::with_capacity(key.len() + suffix.len());
    name.push_str(cut(key));
    if name.len() < key.len() {
        name.push_str(&hex(&Sha256::digest(key)));
    }
    name + suffix
}

/// Truncates a key to [`MAX_WHOLE_KEY_BYTES`].
pub(super) fn cut(key: &str) -> &str {
    truncated(key, MAX_WHOLE_KEY_BYTES)
}

/// Truncates a string at a character boundary.
fn truncated(text: &str, max_bytes: usize) -> &str {
    text.split_at(text.floor_char_boundary(max_bytes)).0
}

/// A new value to store as a key's mark.
#[derive(Debug)]
pub(super) struct Write {
    pub(super) text: String,
    /// How long the store retains the value. Zero deletes the mark.
    pub(super) keep: Duration,
}

impl Write {
    pub(super) fn cleared() -> Write {
        Write {
            text: CLEARED_MARK.to_owned(),
            keep: CLEARED_KEEP,
        }
    }

    pub(super) fn deleted() -> Write {
        Write {
            keep: Duration::ZERO,
            ..Write::cleared()
        }
    }

    /// Returns a temporary mark for use while an operator corrects a result. The old result is
    /// deleted before the new one is saved, and this mark keeps the work from running in between.
    /// `resolved` is the record that the operator saved earlier.
    pub(super) fn reopened(resolved: &SavedCall<'_>, keep: Duration) -> Write {
        let mut text = resolved.identity();
        member(&mut text, "mark", Some(1));
        member(&mut text, "since", Some(unix_millis()));
        member(&mut text, "keep", Some(keep.as_millis()));
        member(&mut text, "state", Some("ended"));
        Write::of(text, keep)
    }

    /// Returns a write that records that the attempt has ended, and makes its mark expire after
    /// `keep`. `text` is the mark's current value.
    pub(super) fn expiring(text: &str, keep: Duration) -> Write {
        let Some((head, _)) = text.rsplit_once(TAIL) else {
            return Write {
                text: text.to_owned(),
                keep,
            };
        };

        let mut text = head.as_bytes().to_vec();
        member(&mut text, "ttl", Some(0));
        member(&mut text, "keep", Some(keep.as_millis()));
        member(&mut text, "state", Some("ended"));
        member(&mut text, "ended", Some(unix_millis()));
        Write::of(text, keep)
    }

    /// Builds a write from an unfinished JSON object by appending the closing brace.
    fn of(mut object: Vec<u8>, keep: Duration) -> Write {
        object.push(b'}');
        Write {
            text: String::from_utf8(object).unwrap_or_default(),
            keep,
        }
    }
}

/// The form of a tombstone, which is the value that replaces a cleared mark.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Tombstone {
    /// The same text every time. It blocks a late write that expects no mark.
    Plain,
    /// A text that was never stored before. It also blocks a late write that expects a tombstone.
    Unique,
}

impl Tombstone {
    /// Returns whether this tombstone may overwrite `stored`. `is_own` means that `stored` is the
    /// mark of the attempt that is being cleared. No other attempt's mark is ever overwritten.
    pub(super) fn replaces(self, stored: &str, is_own: bool) -> bool {
        is_own || self == Tombstone::Unique && is_cleared_mark(stored)
    }
}

/// The mark of an attempt that runs in this process.
#[derive(Debug)]
pub(super) struct OwnMark {
    /// The JSON members that never change, without the closing brace.
    head: Vec<u8>,
    /// How long the mark is stored after the attempt has ended.
    pub(super) keep: Duration,
    /// The sequence number of the next write.
    writes: AtomicU64,
}

impl OwnMark {
    /// Creates the mark for a new attempt. `token` and `lease` describe the key's lock. In a nested
    /// call, that lock belongs to an outer call.
    pub(super) fn new(request: &Request, token: &str, lease: Duration) -> OwnMark {
        // Number the attempts. The token alone doesn't identify an attempt, because nested calls
        // share their outer call's token.
        static ATTEMPTS: AtomicU64 = AtomicU64::new(0);

        let key = request.keys.given_first().as_str();
        let millis = |time: Option<Duration>| time.map(|time| time.as_millis());

        let mut head = Vec::with_capacity(512);
        member(&mut head, "mark", Some(1));
        token_member(&mut head, token);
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
        member(&mut head, "lease", Some(lease.as_millis()));
        member(&mut head, "settle", millis(request.settings.settle));
        member(&mut head, "idempotent", millis(request.settings.idempotent));
        identity_members(&mut head, request, token);

        OwnMark {
            head,
            keep: keep(request, lease),
            writes: AtomicU64::new(0),
        }
    }

    /// Returns a write that marks the attempt as running, for at most `horizon` from the time of
    /// the write.
    pub(super) fn running(&self, horizon: Duration) -> Write {
        let keep = Options::MAX_KEEP.min(self.keep + horizon);
        let mut text = self.begin_write(horizon, keep);
        member(&mut text, "state", Some("running"));
        Write::of(text, keep)
    }

    /// Returns a write that records that the attempt has ended, along with its error.
    pub(super) fn ended(&self, error: Option<&str>) -> Write {
        let error = error.map(redact_urls);
        let mut text = self.begin_write(Duration::ZERO, self.keep);
        member(&mut text, "state", Some("ended"));
        member(&mut text, "ended", Some(unix_millis()));
        member(
            &mut text,
            "error",
            error
                .as_ref()
                .map(|error| truncated(error, MAX_ERROR_BYTES)),
        );
        Write::of(text, self.keep)
    }

    /// Returns a write that clears this mark.
    pub(super) fn cleared(&self, tombstone: Tombstone) -> Write {
        if tombstone == Tombstone::Plain {
            return Write::cleared();
        }

        // Earlier versions recognize only the plain tombstone. They read this one as a checked
        // mark, which doesn't put the key in doubt either.
        let mut text = self.begin_write(Duration::ZERO, CLEARED_KEEP);
        member(&mut text, "state", Some("ended"));
        member(&mut text, "checked", Some(unix_millis()));
        Write {
            text: String::from_utf8(text).unwrap_or_default() + CLEARED_END,
            keep: CLEARED_KEEP,
        }
    }

    /// Starts building the text of the next write. A sequence number makes each text unique.
    fn begin_write(&self, horizon: Duration, keep: Duration) -> Vec<u8> {
        let mut text = Vec::with_capacity(self.head.len() + 80);
        text.extend_from_slice(&self.head);
        member(&mut text, "ttl", Some(horizon.as_millis()));
        member(&mut text, "keep", Some(keep.as_millis()));
        member(
            &mut text,
            "write",
            Some(self.writes.fetch_add(1, Ordering::Relaxed)),
        );
        text
    }

    /// Returns whether `text` is a version of this mark. A tombstone is not.
    pub(super) fn is(&self, text: &str) -> bool {
        text.as_bytes().starts_with(&self.head) && !is_cleared_mark(text)
    }
}

/// Returns how long a mark is stored after its attempt has ended.
///
/// This is `keep_doubt` if it is set, and otherwise the `idempotent` duration. The mark has to
/// survive until a crashed call's lock has expired and `settle` has passed, so a margin of
/// `lease + settle` is added to any duration shorter than ten times that margin.
fn keep(request: &Request, lease: Duration) -> Duration {
    let settings = &request.settings;
    let keep = settings
        .keep_doubt
        .or(settings.idempotent)
        .unwrap_or_default();

    let margin = lease + settings.settle.unwrap_or_default();
    if keep >= 10 * margin {
        keep
    } else {
        keep + margin
    }
}

/// A mark that was read from the store. Unreadable JSON fields fall back to defaults. The defaults
/// for `horizon`, `keep` and `is_checked` are the values that leave the key in doubt the longest.
#[derive(Clone, Debug)]
pub(super) struct StoredMark {
    pub(super) text: String,
    pub(super) token: String,
    /// The call's key, if it had to be truncated to fit in the mark's key.
    pub(super) key: Option<String>,
    pub(super) owner: String,
    /// The call's `name`, or else the path of its function.
    pub(super) name: Option<String>,
    pub(super) since: SystemTime,
    /// How long the store retains this version of the mark.
    pub(super) keep: Duration,
    /// How long the function may have kept running after this write. Zero if the attempt has ended.
    pub(super) horizon: Duration,
    /// The `ttl` of the attempt's lock. `None` if the attempt rewrites its mark on every renewal,
    /// as earlier versions of distlock do.
    pub(super) lease: Option<Duration>,
    /// The `settle` of the attempt's call, if it had one.
    pub(super) settle: Option<Duration>,
    /// How long the attempt's result would have been stored.
    pub(super) idempotent: Duration,
    /// Whether `LockManager::recover` looked for the attempt's effect and found nothing. A checked
    /// mark doesn't put the key in doubt, but a call that has its own `recover` still runs it once.
    pub(super) is_checked: bool,
    /// Whether `text` includes the JSON members that change with each write (see `TAIL`).
    has_tail: bool,
    ended: Option<SystemTime>,
    error: Option<String>,
    write: u64,
}

impl StoredMark {
    /// Parses a mark. Returns `None` if the mark is cleared.
    pub(super) fn parse(text: String) -> Option<StoredMark> {
        if is_cleared_mark(&text) {
            return None;
        }

        let record = SavedCall::parse(&text).ok();
        let record = record.as_ref();
        let millis = |name| get(record, name).map(Duration::from_millis);
        let time = |name| get(record, name).and_then(from_unix_millis);
        let has_ended = get::<String>(record, "state").is_some_and(|state| state == "ended");
        let keep = millis("keep").unwrap_or_default();

        Some(StoredMark {
            token: get(record, "token").unwrap_or_default(),
            key: get(record, "key"),
            owner: get(record, "owner").unwrap_or_else(|| "an unknown process".to_owned()),
            name: get(record, "name").or_else(|| get(record, "function")),
            since: time("since").unwrap_or(UNIX_EPOCH),
            keep,
            horizon: if has_ended {
                Duration::ZERO
            } else {
                millis("ttl").unwrap_or(Options::MAX_TTL)
            },
            lease: millis("lease"),
            settle: millis("settle"),
            idempotent: millis("idempotent").unwrap_or(keep),
            is_checked: has_ended && time("checked").is_some(),
            has_tail: millis("ttl").is_some(),
            ended: time("ended"),
            // Earlier releases stored whole URLs.
            error: get::<String>(record, "error").as_deref().map(redact_urls),
            write: get(record, "write").unwrap_or_default(),
            text,
        })
    }

    /// Returns whether this mark belongs to the attempt that `doubt` describes. Always returns
    /// `false` once `LockManager::recover` has found that the attempt had no effect.
    pub(super) fn is_of(&self, doubt: &Doubt) -> bool {
        self.token == doubt.token && self.since == doubt.since && !self.is_checked
    }

    /// Returns whether `text` is another version of the same attempt's mark.
    pub(super) fn is_rewritten_as(&self, text: &str) -> bool {
        let head = self.text.rsplit_once(TAIL);
        head.is_some_and(|(head, _)| text.starts_with(head))
    }

    /// Returns whether this mark has no usable information about its attempt's timing.
    pub(super) fn is_unreadable(&self) -> bool {
        self.keep.is_zero()
    }

    /// Returns a write that shortens this mark's horizon to one lease, or `None` if the horizon
    /// can't be shortened. The write preserves the members that identify the attempt, so the
    /// attempt still recognizes the mark as its own.
    pub(super) fn shortened(&self) -> Option<Write> {
        let lease = self.lease?;
        // `TAIL` contains unescaped quotes, so it can't match inside a JSON string.
        let (head, _) = self.text.rsplit_once(TAIL)?;
        let keep = self
            .keep
            .saturating_sub(self.horizon.checked_sub(lease)?)
            .clamp(Options::MIN_KEEP, Options::MAX_KEEP);

        let mut text = head.as_bytes().to_vec();
        member(&mut text, "ttl", Some(lease.as_millis()));
        member(&mut text, "keep", Some(keep.as_millis()));
        member(&mut text, "write", Some(self.write));
        member(&mut text, "state", Some("running"));
        Some(Write::of(text, keep))
    }

    /// Returns a write that flags the mark as checked, meaning that a lookup found no effect. The
    /// checked mark is stored for as long as the attempt's result would have been.
    pub(super) fn checked(&self) -> Write {
        let keep = self.idempotent.clamp(Options::MIN_KEEP, Options::MAX_KEEP);
        let mut text = self.ended_again(keep);
        member(&mut text, "checked", Some(unix_millis()));
        Write::of(text, keep)
    }

    /// Returns the write that undoes [`checked`](Self::checked), or `None` if the mark isn't
    /// checked. The key then stays in doubt for at least `keep`.
    pub(super) fn unchecked(&self, keep: Duration) -> Option<Write> {
        if !self.is_checked {
            return None;
        }

        let keep = keep
            .max(self.keep)
            .clamp(Options::MIN_KEEP, Options::MAX_KEEP);
        let mut text = self.ended_again(keep);
        member(&mut text, "unchecked", Some(unix_millis()));
        Some(Write::of(text, keep))
    }

    /// Starts a new version of this mark, which says that its attempt has ended.
    fn ended_again(&self, keep: Duration) -> Vec<u8> {
        let ended = self
            .ended
            .and_then(|end| end.duration_since(UNIX_EPOCH).ok());

        let mut text = match self.text.rsplit_once(TAIL) {
            // Preserve the members that identify the attempt, so that it can recognize and rewrite
            // its mark if it is still running.
            Some((head, _)) if self.has_tail => head.as_bytes().to_vec(),
            // Preserve the call's identity. If a later lookup finds a result, the identity
            // determines which request may receive it.
            _ => {
                let record = SavedCall::parse(&self.text);
                let mut head = record.map_or_default(|record| record.identity());
                member(&mut head, "mark", Some(1));
                head
            }
        };
        member(&mut text, "ttl", Some(0));
        member(&mut text, "keep", Some(keep.as_millis()));
        member(&mut text, "write", Some(self.write));
        member(&mut text, "state", Some("ended"));
        member(&mut text, "ended", ended.map(|ended| ended.as_millis()));
        member(&mut text, "error", self.error.as_ref());
        text
    }

    /// Uses the wall clock to estimate how much longer the attempt's effect could take to become
    /// visible, which is until `settle` after the attempt ends. `expires` is the time at which the
    /// store deletes the mark.
    pub(super) fn until_settled(&self, expires: Option<SystemTime>) -> Duration {
        let written = expires.and_then(|expires| expires.checked_sub(self.keep));
        let age = wall_time().duration_since(self.ended.or(written).unwrap_or(self.since));
        self.horizon
            .saturating_add(self.settle.unwrap_or_default())
            .saturating_sub(age.unwrap_or_default())
    }

    /// Returns the `Doubt` that describes this mark's attempt on `key`. `expires` is the time at
    /// which the store deletes the mark.
    pub(super) fn doubt(&self, key: &str, expires: Option<SystemTime>) -> Doubt {
        let latest_end = || {
            let written = expires?.checked_sub(self.keep)?;
            let now = wall_time();
            if self.horizon.is_zero() {
                Some(written.min(now))
            } else {
                written.checked_add(self.horizon).filter(|end| *end <= now)
            }
        };

        Doubt {
            key: key.to_owned(),
            owner: self.owner.clone(),
            since: self.since,
            ended: self.ended.or_else(latest_end),
            error: self.error.clone(),
            token: self.token.clone(),
            name: self.name.clone(),
            expires,
        }
    }
}

fn get<T: DeserializeOwned>(record: Option<&SavedCall<'_>>, name: &str) -> Option<T> {
    record?.get(name).ok()?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_versions_read_a_unique_tombstone_as_a_checked_mark() {
        let mark = OwnMark {
            head: br#"{"mark":1,"token":"t""#.to_vec(),
            keep: CLEARED_KEEP,
            writes: AtomicU64::new(0),
        };
        let text = mark.cleared(Tombstone::Unique).text;
        assert!(StoredMark::parse(text.clone()).is_none() && !mark.is(&text));

        // Earlier versions ignore the last JSON field, just as this version ignores unknown fields.
        let as_read_earlier = text.replace(r#""cleared""#, r#""unknown""#);
        assert!(StoredMark::parse(as_read_earlier).unwrap().is_checked);
    }

    #[test]
    fn a_reopened_mark_keeps_its_request_when_it_is_checked() {
        let resolved = r#"{"fingerprint":"ab","format":2,"function":"pay","token":"t"}"#;
        let resolved = SavedCall::parse(resolved).unwrap();
        let reopened = Write::reopened(&resolved, CLEARED_KEEP).text;

        let checked = StoredMark::parse(reopened).unwrap().checked().text;
        assert_eq!(
            SavedCall::parse(&checked).unwrap().identity(),
            resolved.identity()
        );
    }
}
