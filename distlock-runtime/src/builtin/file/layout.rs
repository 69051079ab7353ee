//! The names of the store's folders and files.
//!
//! A record is stored at `<root>[/prefix=<prefix>]/<00..ff>/<SHA-256 of the key>`.

use std::fmt::Write;

use sha2::{Digest, Sha256};

use super::envelope::Head;
use crate::builtin::record::backend::Search;
use crate::builtin::record::format::push_hex;

/// The age at which a temporary file is assumed to have been left behind by a killed process.
pub(super) const ABANDONED_SECS: u64 = 3_600;

/// The maximum number of keys in the first page of a sweep. Without this limit, a short-lived
/// process might exit before it had finished reading a large subfolder, and delete nothing.
const MAX_FIRST_KEYS: usize = 64;

/// The part of the store that one page of a search reads.
#[derive(Clone, Copy)]
pub(super) struct Scan {
    pub(super) search: Search,
    /// The number of the subfolder.
    pub(super) number: u8,
    /// The rest of the subfolder is skipped once this many keys have been found.
    pub(super) max_keys: usize,
}

/// Returns the name of a prefix's folder, or `None` if the prefix is empty.
pub(super) fn prefix_folder(prefix: &str) -> Option<String> {
    let mut name = "prefix=".to_owned();
    for byte in prefix.bytes() {
        // Capitals are escaped, too, since some file systems ignore case.
        if byte.is_ascii_lowercase() || byte.is_ascii_digit() {
            name.push(byte.into());
        } else {
            // Writing to a `String` can't fail.
            let _ = write!(name, "%{byte:02X}");
        }
    }

    (!prefix.is_empty()).then_some(name)
}

pub(super) fn subfolder(number: u8) -> String {
    format!("{number:02x}")
}

/// Returns the number of a key's subfolder, and the name of its file.
pub(super) fn hash(key: &str) -> (u8, String) {
    let hash = Sha256::digest(key);
    let mut name = String::with_capacity(2 * hash.len());
    push_hex(&mut name, &hash);
    (hash.first().copied().unwrap_or_default(), name)
}

/// Returns whether a file's name is that of a record.
pub(super) fn is_record(name: &str) -> bool {
    name.len() == 64 && name.bytes().all(|digit| digit.is_ascii_hexdigit())
}

/// Returns the `Scan` for one page of a search, and the number of the next page's subfolder.
///
/// A sweep starts at a random subfolder and wraps around. A short-lived process sweeps only one
/// subfolder, so with a fixed start, the rest might never be swept.
pub(super) fn page(search: Search, from: Option<u8>) -> (Scan, Option<u8>) {
    let (number, max_keys) = match (from, search) {
        (Some(number), _) => (number, usize::MAX),
        (None, Search::Held) => (0, usize::MAX),
        (None, Search::Expired) => (fastrand::u8(..), MAX_FIRST_KEYS),
    };
    let next = match search {
        Search::Held => number.checked_add(1),
        Search::Expired => Some(number.wrapping_add(1)),
    };

    (
        Scan {
            search,
            number,
            max_keys,
        },
        next,
    )
}

/// Returns whether `search` matches the file `name` in subfolder `number`, given the file's first
/// line, `head`.
pub(super) fn is_found(search: Search, head: &Head, now: u64, number: u8, name: &str) -> bool {
    let is_match = match search {
        Search::Held => head.held_until > now,
        Search::Expired => head.expires <= now,
    };

    // The checksum isn't verified here, so check the key against the file's name.
    is_match && hash(&head.key) == (number, name.to_owned())
}
