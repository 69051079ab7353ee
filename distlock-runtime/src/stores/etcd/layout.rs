//! The names of distlock's keys in etcd. Its own begin with `%` and a letter, which no escaped key does.

use super::messages::Range;

#[derive(Clone)]
pub(super) struct Layout {
    pub(super) prefix: String,
}

impl Layout {
    /// Without escapes, the nodes of `a/b` would count as those of `a`.
    pub(super) fn nodes(&self, key: &str) -> Range {
        let name = [&self.prefix, &*key.replace('%', "%25").replace('/', "%2F")].concat();
        // `0` follows on `/`.
        Range { key: format!("{name}/"), end: format!("{name}0") }
    }

    /// Names are reused, because etcd walks over every deleted one until the next compaction.
    pub(super) fn node(&self, key: &str, slot: usize) -> String {
        format!("{}distlock.{slot}", self.nodes(key).key)
    }

    pub(super) fn result(&self, key: &str) -> Range {
        Range::of(format!("{}%results/{key}", self.prefix))
    }

    pub(super) fn base(&self) -> Range {
        Range::of(format!("{}%tokens", self.prefix))
    }

    /// Exists while an hour runs.
    pub(super) fn hour(&self) -> Range {
        Range::of(format!("{}%hour", self.prefix))
    }

    /// Is written once for each hour.
    pub(super) fn hours(&self) -> Range {
        Range::of(format!("{}%hours", self.prefix))
    }

    pub(super) fn long_lease(&self, end: i64, id: i64) -> String {
        format!("{}%leases/{end:010}.{id:x}", self.prefix)
    }

    pub(super) fn long_leases_until(&self, hour: i64) -> Range {
        Range { key: format!("{}%leases/", self.prefix), end: format!("{}%leases/{:010}", self.prefix, hour + 1) }
    }
}
