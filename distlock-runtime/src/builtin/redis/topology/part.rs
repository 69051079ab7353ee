//! Splits requests for several locks into groups.

use std::collections::BTreeMap;

use crate::store::Lock;

/// A subset of a request's locks.
#[derive(Default)]
pub(crate) struct Part<'a> {
    /// The index of each lock in the whole request.
    indexes: Vec<usize>,
    pub(crate) locks: Vec<Lock<'a>>,
}

impl<'a> Part<'a> {
    /// Groups locks by `key`, and returns the groups in key order.
    pub(crate) fn by<K: Ord>(locks: &[Lock<'a>], key: impl Fn(&Lock<'a>) -> K) -> Vec<Part<'a>> {
        let mut parts: BTreeMap<K, Part<'a>> = BTreeMap::new();
        for (index, lock) in locks.iter().enumerate() {
            parts.entry(key(lock)).or_default().push(index, *lock);
        }
        parts.into_values().collect()
    }

    /// Adds a lock, with its index in the whole request.
    pub(crate) fn push(&mut self, index: usize, lock: Lock<'a>) {
        self.indexes.push(index);
        self.locks.push(lock);
    }

    /// Converts an index in this part to the index in the whole request.
    pub(crate) fn outer_index(&self, index: usize) -> usize {
        self.indexes.get(index).copied().unwrap_or(index)
    }
}
