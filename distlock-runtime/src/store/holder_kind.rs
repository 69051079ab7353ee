//! The format of `Refusal::holder`: a name, followed by a suffix that explains why the lock is
//! busy.
//!
//! The reason is part of the string because it can't be a separate field. Other crates construct a
//! `Refusal` by listing all of its fields, so a new field would break them. PostgreSQL's stored
//! functions also return this string, and several versions of distlock share those functions.

/// The reason why a lock is busy, as given by a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HolderKind {
    /// An ordinary holder, whose lease has a remaining time.
    Lease,
    /// The lock is free, but reserved for the named waiter.
    Waiter,
    /// An open PostgreSQL transaction holds the lock.
    Transaction,
    /// Another program's lock, which never expires.
    WithoutExpiry,
    /// An operator has revoked the lock, and its holder hasn't released it yet.
    Revoked,
    Unknown,
}

impl HolderKind {
    /// Returns the suffix that follows the holder's name. `schema.sql` and the Redis scripts write
    /// the same suffixes.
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
    fn server_side_scripts_use_the_same_suffixes() {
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
