//! `HolderKind`, which says why a lock is busy.
//!
//! Messages show the kind as a suffix after the holder's name. PostgreSQL's stored functions and
//! the Redis scripts also return it in that form, and several versions of distlock share the stored
//! functions, so the suffixes must not change.

/// The reason why a lock is busy, as given by a [`Refusal`](super::Refusal).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum HolderKind {
    /// An ordinary holder, whose lease has a remaining time.
    Lease,
    /// The lock is free, but reserved for the named waiter.
    Waiter,
    /// An open database transaction holds the lock.
    Transaction,
    /// Another program holds the lock, and it never expires.
    WithoutExpiry,
    /// An operator has revoked the lock, and its holder hasn't released it yet.
    Revoked,
}

impl HolderKind {
    /// Returns the suffix that follows the holder's name.
    pub(crate) const fn suffix(self) -> &'static str {
        match self {
            HolderKind::Waiter => ", which waits for it",
            HolderKind::Transaction => ", whose transaction is still open",
            HolderKind::WithoutExpiry => ", whose value has no expiry",
            HolderKind::Revoked => ", whose lock was revoked",
            HolderKind::Lease => "",
        }
    }

    /// Splits the text that a server-side script returns into the holder's name and its kind.
    pub(super) fn split(text: &str) -> (&str, HolderKind) {
        let (text, otherwise) = match text.strip_suffix(HolderKind::Revoked.suffix()) {
            Some(rest) => (rest, HolderKind::Revoked),
            None => (text, HolderKind::Lease),
        };

        [HolderKind::Waiter, HolderKind::Transaction]
            .into_iter()
            .find_map(|kind| Some((text.strip_suffix(kind.suffix())?, kind)))
            .unwrap_or((text, otherwise))
    }
}

#[cfg(test)]
mod tests {
    use super::HolderKind::{self, Lease, Revoked, Transaction, Waiter};

    #[test]
    fn a_servers_suffix_becomes_the_kind() {
        for (text, kind) in [
            ("anna", Lease),
            ("anna, which waits for it", Waiter),
            ("anna, whose transaction is still open", Transaction),
            ("anna, whose lock was revoked", Revoked),
            (
                "anna, whose transaction is still open, whose lock was revoked",
                Transaction,
            ),
        ] {
            assert_eq!(HolderKind::split(text), ("anna", kind));
        }
    }

    #[test]
    fn server_side_scripts_use_the_same_suffixes() {
        let schema = include_str!("../builtin/postgres/schema.sql");
        let heartbeat = include_str!("../builtin/postgres/sql/heartbeat.sql");
        let queue = include_str!("../builtin/redis/protocol/scripts/parts/queue.lua");
        let shares = include_str!("../builtin/redis/protocol/scripts/parts/obstacles.lua");

        for (source, kind) in [
            (schema, Waiter),
            (schema, Transaction),
            (heartbeat, Revoked),
            (queue, Waiter),
            (shares, Waiter),
        ] {
            assert!(source.contains(&format!("{}'", kind.suffix())), "{kind:?}");
        }
    }
}
