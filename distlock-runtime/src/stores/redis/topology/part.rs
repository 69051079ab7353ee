//! Divides several locks by their slots or their servers.

use std::collections::BTreeMap;

use crc::{CRC_16_XMODEM, Crc};

use crate::key::encode_hash_tag;
use crate::store::Lock;

/// How many slots a cluster has:
/// <https://redis.io/docs/latest/operate/oss_and_stack/reference/cluster-spec/>.
pub(super) const SLOTS: u16 = 16_384;

/// The slot of a lock and of its helper keys. The text between the braces of their names decides on
/// it, and that is the lock's key.
pub(super) fn slot(key: &str) -> u16 {
    const CRC: Crc<u16> = Crc::<u16>::new(&CRC_16_XMODEM);
    CRC.checksum(encode_hash_tag(key).as_bytes()) % SLOTS
}

/// Some of several locks, with their places among all.
#[derive(Default)]
pub(crate) struct Part<'a> {
    indexes: Vec<usize>,
    pub(crate) locks: Vec<Lock<'a>>,
}

impl<'a> Part<'a> {
    /// Divides locks into parts that have something in common, in the order of that.
    pub(crate) fn by<K: Ord>(locks: &[Lock<'a>], key: impl Fn(&Lock<'a>) -> K) -> Vec<Part<'a>> {
        let mut parts: BTreeMap<K, Part<'a>> = BTreeMap::new();
        for (index, lock) in locks.iter().enumerate() {
            parts.entry(key(lock)).or_default().push(index, *lock);
        }
        parts.into_values().collect()
    }

    pub(crate) fn push(&mut self, index: usize, lock: Lock<'a>) {
        self.indexes.push(index);
        self.locks.push(lock);
    }

    /// The place among all locks of the one that has this place in the part.
    pub(crate) fn outer_index(&self, index: usize) -> usize {
        self.indexes.get(index).copied().unwrap_or(index)
    }
}
