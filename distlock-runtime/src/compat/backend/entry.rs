//! `Entry`, which describes a lock in a request to a `Backend`, and the format of an entry's value.

use std::sync::Weak;
use std::time::Duration;

use uuid::Uuid;

use super::Kind;
use crate::store::Lock;

/// The description of a lock in a request to a backend.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Entry<'a> {
    pub key: &'a str,
    /// The value to store, in the form `<uuid>/<owner>`.
    ///
    /// The value has a trailing slash if the lock is exclusive and isn't acquired through the
    /// queue.
    pub value: &'a str,
    pub ttl: Duration,
    pub timeout: Duration,
    pub kind: Kind,
    /// How soon the caller will retry if the attempt is rejected.
    pub returning: Option<Duration>,
    pub fencing: Option<Fencing>,
    /// The 32-character name that identifies the caller's lock manager in the queue.
    ///
    /// This is `None` unless the lock is being acquired, or was acquired, through the queue.
    pub waiter: Option<&'a str>,
    /// The callback that tells the lock manager about a lost lock. It is part of the entry so that
    /// a `TestBackend` receives it even if another backend wraps the `TestBackend`.
    pub(in crate::compat) lost: Option<&'a WeakLost>,
}

/// Reports the token of a lost lock to a lock manager.
pub(in crate::compat) type WeakLost = Weak<dyn Fn(&str) + Send + Sync>;

/// A request for `count` consecutive fencing tokens, all greater than `above`.
///
/// The backend returns the first of these tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Fencing {
    pub count: u32,
    pub above: u64,
}

impl Fencing {
    pub const ONE: Fencing = Fencing { count: 1, above: 0 };
}

impl<'a> Entry<'a> {
    pub fn new(key: &'a str, value: &'a str, ttl: Duration, timeout: Duration) -> Entry<'a> {
        Entry {
            key,
            value,
            ttl,
            timeout,
            kind: Kind::Exclusive,
            returning: None,
            fencing: None,
            waiter: None,
            lost: None,
        }
    }

    #[must_use]
    pub fn with_kind(self, kind: Kind) -> Entry<'a> {
        Entry { kind, ..self }
    }

    #[must_use]
    pub fn returning_within(self, time: Duration) -> Entry<'a> {
        Entry {
            returning: Some(time),
            ..self
        }
    }

    #[must_use]
    pub fn with_fencing(self, fencing: Fencing) -> Entry<'a> {
        Entry {
            fencing: Some(fencing),
            ..self
        }
    }

    #[must_use]
    pub fn with_waiter(self, waiter: &'a str) -> Entry<'a> {
        Entry {
            waiter: Some(waiter),
            ..self
        }
    }
}

/// Formats [`Entry::value`].
pub(in crate::compat) fn value(lock: &Lock<'_>) -> String {
    let end = if lock.waits || lock.mode.is_shared() {
        ""
    } else {
        "/"
    };
    format!("{}/{}{end}", lock.token, lock.owner)
}

/// Splits a value into its token and owner. If the format isn't recognized, the whole value is used
/// for both.
pub(in crate::compat) fn split(value: &str) -> (&str, &str) {
    match value.split_once('/') {
        // A backend may append a `+` while other callers are waiting.
        Some((token, owner)) if Uuid::try_parse(token).is_ok() => (
            token,
            owner
                .strip_suffix("/+")
                .or(owner.strip_suffix('/'))
                .unwrap_or(owner),
        ),
        _ => (value, value),
    }
}
