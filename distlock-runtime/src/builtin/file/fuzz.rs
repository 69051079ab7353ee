//! The checks that the fuzzers in `fuzz/` run on envelopes.

#![allow(
    clippy::missing_panics_doc,
    clippy::indexing_slicing,
    reason = "a panic reports a finding"
)]

use super::envelope::{MAX_HEAD_BYTES, head, unwrap, wrap};
use crate::builtin::record::backend::Change;

/// Parses `data` as a file, and then checks that a file with `data` as both its key and its record
/// survives a round trip.
pub fn envelope(data: &[u8]) {
    let stored = head(data);
    if let Some(stored) = &stored {
        unwrap(&stored.key, data);
    }
    let (held_until, expires) = stored.map_or((u64::MAX, u64::MAX), |stored| {
        (stored.held_until, stored.expires)
    });
    let record = String::from_utf8_lossy(data);
    let key: String = record
        .char_indices()
        .take_while(|(at, c)| at + c.len_utf8() <= 1_024)
        .map(|(_, c)| c)
        .collect();
    let change = Change {
        record: Some(record.to_string()),
        held_until,
        expires,
        is_durable: false,
        is_only_token: false,
        is_expendable: false,
        is_renewal: false,
        guessed_now: None,
    };
    let file = wrap(&key, &change).unwrap_or_default().into_bytes();
    assert_eq!(unwrap(&key, &file), Some(&*record));
    assert_eq!(
        unwrap(&format!("{key}x"), &file),
        None,
        "the file of another key is accepted"
    );
    assert_eq!(
        unwrap(&key, &file[..file.len() - 1]),
        None,
        "a truncated file is accepted"
    );

    // A search reads only the beginning of each file.
    let beginning = &file[..file
        .len()
        .min(MAX_HEAD_BYTES.try_into().unwrap_or(usize::MAX))];
    assert_eq!(
        head(beginning).map(|head| (head.key, head.held_until, head.expires)),
        Some((key, held_until, expires))
    );
}
