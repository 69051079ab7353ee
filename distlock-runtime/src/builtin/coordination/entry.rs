//! The contents of a node and their JSON encoding.
//!
//! The format is specified in `FORMATS.md`.

use std::time::Duration;

use serde_json::{Value, json};

use crate::base::clock::unix_millis;
use crate::base::text::OneLine;
use crate::store::{Lock, LockMode};

/// The data that a caller writes into its node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Entry {
    /// The caller's token, without the [`REVOKED`] suffix. Empty if distlock didn't create the
    /// node.
    pub(crate) token: String,
    pub(crate) owner: String,
    pub(crate) mode: LockMode,
    pub(crate) state: EntryState,
    /// How long the node lasts unless it is written again.
    pub(crate) ttl: Duration,
    /// When the lock was acquired, in milliseconds since 1970, or 0. Only for display.
    pub(crate) since: u64,
    /// When the node was last written, in milliseconds since 1970, or 0.
    pub(crate) written: u64,
    pub(crate) is_revoked: bool,
}

/// The suffix added to a revoked holder's stored token. The token then no longer matches the
/// holder's, so no version of distlock renews the node. All versions still treat the lock as held.
const REVOKED: &str = ".revoked";

/// Whether a node belongs to a holder, to a waiter or to another client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EntryState {
    /// The caller holds the lock, provided that the nodes ahead admit it.
    Holds,
    /// A waiter or a [reservation](Entry::reserves). Once admitted, the caller must acquire the
    /// lock within `patience`, or other callers may evict its node.
    Waits { patience: Duration },
    /// A node created by another client, such as `etcdctl lock`. It is treated as exclusive, and is
    /// never evicted.
    Foreign,
}

impl Entry {
    pub(crate) fn holding(lock: &Lock<'_>) -> Entry {
        let now = unix_millis();
        Entry {
            token: lock.token.to_owned(),
            owner: lock.owner.to_owned(),
            mode: lock.mode,
            state: EntryState::Holds,
            ttl: lock.ttl,
            since: now,
            written: now,
            is_revoked: false,
        }
    }

    /// Returns the entry that replaces `self` when its caller acquires or renews the lock. A
    /// renewal preserves the time of acquisition and any revocation.
    pub(super) fn renewed(&self, lock: &Lock<'_>) -> Entry {
        let holding = Entry::holding(lock);
        if self.waits() {
            holding
        } else {
            Entry {
                since: self.since,
                is_revoked: self.is_revoked,
                ..holding
            }
        }
    }

    pub(super) fn waiting(lock: &Lock<'_>, ttl: Duration, patience: Duration) -> Entry {
        Entry {
            state: EntryState::Waits { patience },
            ttl,
            since: 0,
            written: 0,
            ..Entry::holding(lock)
        }
    }

    /// Returns the entry for a node of another client. `owner` is untrusted, so it is cut to one
    /// line of 256 characters.
    pub(crate) fn foreign(owner: &str) -> Entry {
        let owner = format!("{:.256}", OneLine(owner).to_string());
        Entry {
            owner,
            state: EntryState::Foreign,
            since: 0,
            written: 0,
            ..Entry::holding(&Lock::new("", "", Duration::ZERO))
        }
    }

    /// Returns `true` if the entry has the lock's token. A foreign entry matches no lock, not even
    /// one with an empty token.
    pub(super) fn is_of(&self, lock: &Lock<'_>) -> bool {
        !self.token.is_empty() && self.token == lock.token
    }

    pub(super) fn waits(&self) -> bool {
        matches!(self.state, EntryState::Waits { .. })
    }

    /// Returns `true` if this is a reservation: a short-lived queue entry of a caller that retries
    /// instead of waiting. Without one, overlapping readers could starve a writer that retries.
    ///
    /// The format has no flag for this. A reservation is a waiter whose patience equals its ttl.
    pub(super) fn reserves(&self) -> bool {
        self.state == EntryState::Waits { patience: self.ttl }
    }

    pub(crate) fn encode(&self) -> String {
        let mode = match self.mode {
            LockMode::Exclusive => json!("exclusive"),
            LockMode::Read => json!("read"),
            LockMode::Permits(permits) => json!(permits),
        };
        let waits = match self.state {
            EntryState::Waits { patience } => Some(millis(patience)),
            _ => None,
        };

        json!({
            "distlock": 1, "token": self.stored_token(), "owner": self.owner, "mode": mode,
            "ttl": millis(self.ttl), "waits": waits, "since": self.since, "written": self.written,
        })
        .to_string()
    }

    /// Returns the token as it is stored, including the `REVOKED` suffix if the lock was revoked.
    pub(crate) fn stored_token(&self) -> String {
        self.token.clone() + if self.is_revoked { REVOKED } else { "" }
    }

    /// Parses a node's data. Returns `None` if distlock didn't write the data, or if the data is in
    /// a newer format.
    pub(crate) fn decode(data: &[u8]) -> Option<Entry> {
        let json: Value = serde_json::from_slice(data).ok()?;
        let text = |name| json.get(name)?.as_str();
        let number = |name| json.get(name)?.as_u64();
        let time = |name| number(name).map(Duration::from_millis);

        let mode = match text("mode") {
            Some("exclusive") => LockMode::Exclusive,
            Some("read") => LockMode::Read,
            _ => LockMode::Permits(number("mode")?.try_into().ok()?),
        };
        let state =
            time("waits").map_or(EntryState::Holds, |patience| EntryState::Waits { patience });

        let token = text("token")?;
        let entry = Entry {
            token: token.trim_end_matches(REVOKED).to_owned(),
            owner: OneLine(text("owner")?).to_string(),
            mode,
            state,
            ttl: time("ttl")?,
            since: number("since").unwrap_or(0),
            written: number("written").unwrap_or(0),
            is_revoked: token.ends_with(REVOKED),
        };

        (json.get("distlock")? == 1).then_some(entry)
    }
}

/// Converts a duration to milliseconds, rounding up so that a node never expires before its ttl.
fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_nanos().div_ceil(1_000_000)).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_1_is_stable() {
        let lock = Lock {
            owner: "a \"b\"",
            ..Lock::new("k", "t", Duration::from_millis(1_500))
        };
        let waiting = Entry::waiting(
            &Lock {
                mode: LockMode::Permits(3),
                ..lock
            },
            lock.ttl,
            Duration::from_secs(1),
        );
        for (entry, text) in [
            (Entry::holding(&lock), r#""mode":"exclusive","waits":null"#),
            (
                Entry::holding(&Lock {
                    mode: LockMode::Read,
                    ..lock
                }),
                r#""mode":"read","added":1"#,
            ),
            (waiting, r#""mode":3,"waits":1000"#),
        ] {
            let text =
                format!(r#"{{"distlock":1,"token":"t","owner":"a \"b\"","ttl":1500,{text}}}"#);
            assert_eq!(
                Entry::decode(text.as_bytes()),
                Some(Entry {
                    since: 0,
                    written: 0,
                    ..entry.clone()
                })
            );
            assert_eq!(Entry::decode(entry.encode().as_bytes()), Some(entry));
        }
    }

    #[test]
    fn a_revoked_entry_is_encoded_with_a_different_token() {
        let entry = Entry {
            is_revoked: true,
            ..Entry::holding(&Lock::new("k", "t", Duration::ZERO))
        };
        assert!(entry.encode().contains(r#""token":"t.revoked""#));
        assert_eq!(Entry::decode(entry.encode().as_bytes()), Some(entry));
    }

    #[test]
    fn unrecognized_data_is_not_decoded() {
        let later = Entry::holding(&Lock::new("k", "t", Duration::ZERO))
            .encode()
            .replace(":1,", ":2,");
        for data in ["", "10.0.0.1", "{}", "[1]", &later] {
            assert_eq!(Entry::decode(data.as_bytes()), None, "{data}");
        }
    }
}
