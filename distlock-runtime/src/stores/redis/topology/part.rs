//! Computes the cluster slot of a lock, and splits requests for several locks into groups.

use std::collections::BTreeMap;

use crc::{CRC_16_XMODEM, Crc};

use crate::key::encode_hash_tag;
use crate::store::Lock;

/// The number of slots in a cluster:
/// <https://redis.io/docs/latest/operate/oss_and_stack/reference/cluster-spec/>.
pub(super) const SLOTS: u16 = 16_384;

/// Returns the slot of a lock and of its helper keys. Their hash tag is the lock's encoded key.
pub(super) fn slot(key: &str) -> u16 {
    const CRC: Crc<u16> = Crc::<u16>::new(&CRC_16_XMODEM);
    CRC.checksum(encode_hash_tag(key).as_bytes()) % SLOTS
}

/// A subset of a request's locks.
#[derive(Default)]
pub(crate) struct Part<'a> {
    /// The index of each lock in the whole request.
    indexes: Vec<usize>,
    pub(crate) locks: Vec<Lock<'a>>,
}

impl<'a> Part<'a> {
    /// Groups locks by `key`. The groups are sorted by it.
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
