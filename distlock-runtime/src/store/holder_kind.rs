//! The format of `Refusal::holder`: a name, and a suffix that says why it is in the way.
//!
//! The kind can't be a field of its own. Other crates build a `Refusal` with all its fields, and
//! PostgreSQL's stored functions, which several versions share, return the text.

/// The kind of party that a refusal names as the reason why a lock is busy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HolderKind {
    /// An ordinary holder, whose lease has a remaining time.
    Lease,
    /// The lock is free, and reserved for this caller.
    Waiter,
    /// A PostgreSQL transaction keeps the lock.
    Transaction,
    /// Another program's lock, which never expires.
    WithoutExpiry,
    /// An operator has revoked the lock, and its holder hasn't released it yet.
    Revoked,
    Unknown,
}

impl HolderKind {
    /// Returns the text that follows the holder's name. `schema.sql` and Redis' scripts write the
    /// same texts.
    pub(crate) const fn suffix(self) -> &'static str {
        match self {
            HolderKind::Waiter => ", which waits for it",
            HolderKind::Transaction => ", whose transaction is still open",
            HolderKind::WithoutExpiry => ", whose value has no expiry",
            HolderKind::Revoked => ", whose lock was revoked",
            HolderKind::Lease | HolderKind::Unknown => "",
        }
    }

    pub(crate) fn parse(holder: &str) -> HolderKind {
        if holder.is_empty() {
            return HolderKind::Unknown;
        }

        [
            HolderKind::Waiter,
            HolderKind::Transaction,
            HolderKind::WithoutExpiry,
            HolderKind::Revoked,
        ]
        .into_iter()
        .find(|kind| holder.ends_with(kind.suffix()))
        .unwrap_or(HolderKind::Lease)
    }
}

#[cfg(test)]
mod tests {
    use super::HolderKind::{Revoked, Transaction, Waiter};

    #[test]
    fn the_servers_write_the_same_suffixes() {
        let schema = include_str!("../builtin/postgres/schema.sql");
        let heartbeat = include_str!("../builtin/postgres/sql/heartbeat.sql");
        let queue = include_str!("../builtin/redis/protocol/scripts/parts/queue.lua");
        let shares = include_str!("../builtin/redis/protocol/scripts/parts/shares.lua");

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
