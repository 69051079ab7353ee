//! The names of the store's folders and files: `<root>[/prefix=<prefix>]/<00..ff>/<SHA-256 of the
//! key>`.

use std::fmt::Write;

use sha2::{Digest, Sha256};

use super::envelope::Head;
use crate::stores::record::backend::Search;
use crate::stores::record::format::push_hex;

/// The age at which a temporary file counts as left behind by a killed process.
pub(super) const ABANDONED_SECS: u64 = 3_600;

/// Returns the name of a prefix's folder. The empty prefix has none.
pub(super) fn prefix_folder(prefix: &str) -> Option<String> {
    let mut name = "prefix=".to_owned();
    for byte in prefix.bytes() {
        // Capitals are escaped, too, since some file systems ignore case.
        if byte.is_ascii_lowercase() || byte.is_ascii_digit() {
            name.push(byte.into());
        } else {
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

/// Returns the subfolder that a page of a search reads, and the one after it.
///
/// A sweep starts at a random subfolder and wraps around, because a short-lived process sweeps only
/// one.
pub(super) fn page(search: Search, from: Option<u8>) -> (u8, Option<u8>) {
    match search {
        Search::Expired => {
            let number = from.unwrap_or_else(|| fastrand::u8(..));
            (number, Some(number.wrapping_add(1)))
        }
        Search::Held => {
            let number = from.unwrap_or(0);
            (number, number.checked_add(1))
        }
    }
}

/// Returns whether `search` finds the file `name` of the subfolder `number`, whose first line is
/// `head`.
pub(super) fn is_found(search: Search, head: &Head, now: u64, number: u8, name: &str) -> bool {
    let is_match = match search {
        Search::Held => head.held_until > now,
        Search::Expired => head.expires <= now,
    };
    // The checksum isn't verified here, so check the key against the file's name.
    is_match && hash(&head.key) == (number, name.to_owned())
}
