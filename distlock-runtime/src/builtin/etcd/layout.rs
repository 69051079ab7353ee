//! The names of distlock's keys in etcd.
//!
//! After the prefix, distlock's internal keys start with `%` and a letter. An escaped lock key
//! never starts that way, so the two can't collide.

use super::messages::Range;

/// Builds the names of etcd keys below one prefix.
#[derive(Clone)]
pub(super) struct Layout {
    pub(super) prefix: String,
}

impl Layout {
    /// Returns the range of a key's nodes.
    pub(super) fn nodes(&self, key: &str) -> Range {
        let name = self.name(key);
        // `0` is the character after `/`.
        Range::between(format!("{name}/"), format!("{name}0"))
    }

    /// Escapes `key` and prepends the prefix. Without escaping, a range read of the nodes of `a`
    /// would also return the nodes of `a/b`.
    fn name(&self, key: &str) -> String {
        [&self.prefix, &*key.replace('%', "%25").replace('/', "%2F")].concat()
    }

    /// Returns the ranges that cover the nodes of all keys with `prefix`, starting at the name
    /// `from`. There are up to two ranges, one before distlock's internal keys and one after them.
    pub(super) fn nodes_from(&self, prefix: &str, from: &str) -> Vec<Range> {
        let first = self.name(prefix);
        let end = format!("{first}{}", char::MAX);
        let own = self.own("a").key;
        // `{` is the character after `z`.
        let after_own = self.own("{").key;
        let parts = [
            (first.as_str(), own.min(end.clone())),
            (after_own.as_str().max(&first), end),
        ];

        // etcd rejects an empty key, so start at `\0`.
        let parts =
            parts.map(|(first, end)| Range::between(first.max(from).max("\0").to_owned(), end));
        parts
            .into_iter()
            .filter(|range| range.key < range.end)
            .collect()
    }

    /// Returns the lock key that a node's name belongs to, or `None` if it isn't the name of a
    /// node.
    pub(super) fn key_of(&self, node: &str) -> Option<String> {
        let (name, _) = node.strip_prefix(&self.prefix)?.split_once('/')?;
        let key = name.replace("%2F", "/").replace("%25", "%");
        (!key.is_empty() && node.starts_with(&self.nodes(&key).key)).then_some(key)
    }

    /// Returns the first etcd key that sorts after `node` and all other nodes of the same lock.
    pub(super) fn after(&self, node: &str) -> String {
        self.key_of(node)
            .map_or_else(|| format!("{node}\0"), |key| self.nodes(&key).end)
    }

    /// Returns the name of a node. Names are reused to keep range reads fast, because etcd scans
    /// every deleted name in the range until the next compaction.
    pub(super) fn node(&self, key: &str, slot: usize) -> String {
        format!("{}distlock.{slot}", self.nodes(key).key)
    }

    /// Returns one of distlock's own keys.
    fn own(&self, name: &str) -> Range {
        Range::of(format!("{}%{name}", self.prefix))
    }

    pub(super) fn result(&self, key: &str) -> Range {
        self.own(&format!("results/{key}"))
    }

    /// Returns the key whose presence flags a result as long. Its value is empty. We need this flag
    /// because etcd can't report a value's length without sending the value.
    pub(super) fn long_flag(&self, key: &str) -> Range {
        self.own(&format!("long/{key}"))
    }

    /// Returns `true` if `name` is the key of a result, or of the flag for a long result.
    pub(super) fn is_result(&self, name: &str) -> bool {
        name.strip_prefix(&self.prefix)
            .is_some_and(|name| name.starts_with("%results/") || name.starts_with("%long/"))
    }

    /// Returns the key with the base of the fencing tokens.
    pub(super) fn base(&self) -> Range {
        self.own("tokens")
    }

    /// Returns the key that acts as a one-hour timer by expiring with its lease. See `leases`.
    pub(super) fn timer(&self) -> Range {
        self.own("hour")
    }

    /// Returns the key that counts hours. It is written once per hour, so its version is the number
    /// of the current hour.
    pub(super) fn hours(&self) -> Range {
        self.own("hours")
    }

    /// Returns the common prefix of all keys that describe leases.
    pub(super) fn leases_folder(&self) -> String {
        self.own("leases/").key
    }

    /// Returns the key that schedules the lease `id` for revocation when the hour counter reaches
    /// `end`. See `leases`.
    pub(super) fn long_lease(&self, end: i64, id: i64) -> String {
        self.own(&format!("leases/{end:010}.{id:x}")).key
    }

    /// Returns the range of the `long_lease` keys whose leases are due for revocation in `hour` or
    /// earlier.
    pub(super) fn long_leases_until(&self, hour: i64) -> Range {
        let end = self.own(&format!("leases/{:010}", hour + 1));
        Range::between(self.leases_folder(), end.key)
    }

    /// Returns the key that marks the revocable lease `id` as open, which allows new keys to be
    /// attached to the lease. See `empty_leases`.
    pub(super) fn open_lease(&self, id: i64) -> Range {
        self.own(&format!("leases/revocable/{id:x}.open"))
    }

    /// Returns the key that replaces [`open_lease`](Self::open_lease) when the lease is closed.
    pub(super) fn closed_lease(&self, id: i64) -> Range {
        self.own(&format!("leases/revocable/{id:x}.closed"))
    }

    /// Returns the range with the state of each revocable lease.
    pub(super) fn lease_states(&self) -> Range {
        let [first, end] = ["leases/revocable/", "leases/revocable0"].map(|it| self.own(it).key);
        Range::between(first, end)
    }
}
