//! Requests for a part of several locks.

use std::collections::BTreeMap;

use crate::store::Lock;

/// Some of several locks, with their places among all.
#[derive(Default)]
pub(crate) struct Part<'a> {
    places: Vec<usize>,
    pub(crate) locks: Vec<Lock<'a>>,
}

impl<'a> Part<'a> {
    /// Divides locks into parts that have something in common, in the order of that.
    pub(crate) fn by<K: Ord>(locks: &[Lock<'a>], key: impl Fn(&Lock<'a>) -> K) -> Vec<Part<'a>> {
        let mut parts: BTreeMap<K, Part<'a>> = BTreeMap::new();
        for (place, lock) in locks.iter().enumerate() {
            parts.entry(key(lock)).or_default().push(place, *lock);
        }
        parts.into_values().collect()
    }

    pub(crate) fn push(&mut self, place: usize, lock: Lock<'a>) {
        self.places.push(place);
        self.locks.push(lock);
    }

    /// The place among all locks of the one that has this place in the part.
    pub(crate) fn place(&self, index: usize) -> usize {
        self.places.get(index).copied().unwrap_or(index)
    }
}
