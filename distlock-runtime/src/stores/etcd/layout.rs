//! The names of distlock's keys in etcd. Its own begin with `%` and a letter, which no escaped key
//! does.

use super::messages::Range;

#[derive(Clone)]
pub(super) struct Layout {
    pub(super) prefix: String,
}

impl Layout {
    /// Without escapes, the nodes of `a/b` would count as those of `a`.
    pub(super) fn nodes(&self, key: &str) -> Range {
        let name = self.name(key);
        // `0` follows on `/`.
        Range::between(format!("{name}/"), format!("{name}0"))
    }

    fn name(&self, key: &str) -> String {
        [&self.prefix, &*key.replace('%', "%25").replace('/', "%2F")].concat()
    }

    /// The nodes of all keys that begin with `prefix`, from the name `from` on.
    pub(super) fn nodes_from(&self, prefix: &str, from: &str) -> Vec<Range> {
        let first = self.name(prefix);
        let end = format!("{first}{}", char::MAX);
        let own = self.own("a").key;
        let after_own = self.own("{").key;
        let parts = [
            (first.as_str(), own.min(end.clone())),
            (after_own.as_str().max(&first), end),
        ];
        // An empty name is none for etcd.
        let parts =
            parts.map(|(first, end)| Range::between(first.max(from).max("\0").to_owned(), end));
        parts
            .into_iter()
            .filter(|range| range.key < range.end)
            .collect()
    }

    pub(super) fn key_of(&self, node: &str) -> Option<String> {
        let (name, _) = node.strip_prefix(&self.prefix)?.split_once('/')?;
        let key = name.replace("%2F", "/").replace("%25", "%");
        (!key.is_empty() && node.starts_with(&self.nodes(&key).key)).then_some(key)
    }

    /// The first name after all nodes of the same key.
    pub(super) fn after(&self, node: &str) -> String {
        self.key_of(node)
            .map_or_else(|| format!("{node}\0"), |key| self.nodes(&key).end)
    }

    /// Names are reused, because etcd walks over every deleted one until the next compaction.
    pub(super) fn node(&self, key: &str, slot: usize) -> String {
        format!("{}distlock.{slot}", self.nodes(key).key)
    }

    fn own(&self, name: &str) -> Range {
        Range::of(format!("{}%{name}", self.prefix))
    }

    pub(super) fn result(&self, key: &str) -> Range {
        self.own(&format!("results/{key}"))
    }

    /// Stands beside a long result, because etcd tells no length without the value.
    pub(super) fn long_flag(&self, key: &str) -> Range {
        self.own(&format!("long/{key}"))
    }

    pub(super) fn is_result(&self, name: &str) -> bool {
        name.strip_prefix(&self.prefix)
            .is_some_and(|name| name.starts_with("%results/") || name.starts_with("%long/"))
    }

    pub(super) fn base(&self) -> Range {
        self.own("tokens")
    }

    /// Exists while an hour runs.
    pub(super) fn timer(&self) -> Range {
        self.own("hour")
    }

    /// Is written once for each hour.
    pub(super) fn hours(&self) -> Range {
        self.own("hours")
    }

    pub(super) fn long_lease(&self, end: i64, id: i64) -> String {
        format!("{}%leases/{end:010}.{id:x}", self.prefix)
    }

    pub(super) fn long_leases_until(&self, hour: i64) -> Range {
        Range::between(
            format!("{}%leases/", self.prefix),
            format!("{}%leases/{:010}", self.prefix, hour + 1),
        )
    }
}
