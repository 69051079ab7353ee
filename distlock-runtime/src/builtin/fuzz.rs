//! Entry points for `fuzz/`. A function panics if its check fails.

#![allow(clippy::missing_panics_doc, reason = "a panic reports a finding")]

use super::StoreConfig;
use super::coordination::Entry;
pub use super::file::fuzz::envelope;
pub use super::record::fuzz::record;
use super::registry::Source;
use crate::LockError;

/// Makes the store of a URL, and returns what messages call it. A store sends nothing before it is
/// used.
///
/// # Errors
///
/// Fails if the URL is invalid.
pub fn open(url: &str) -> Result<String, LockError> {
    Source::Url(url.to_owned())
        .open(StoreConfig::default())
        .map(|store| format!("{store:?}"))
}

/// Reads the data of a node, and checks that its entry survives a round trip.
pub fn entry(data: &[u8]) {
    let entry =
        Entry::decode(data).unwrap_or_else(|| Entry::foreign(&String::from_utf8_lossy(data)));
    assert!(
        !entry.owner.contains(char::is_control),
        "the owner could forge a line of a log"
    );
    // Nobody writes a foreign entry, and reading cuts a long owner.
    if Entry::decode(data).is_some() && entry.owner.len() <= 1_024 {
        assert_eq!(Entry::decode(entry.encode().as_bytes()), Some(entry));
    }
}
