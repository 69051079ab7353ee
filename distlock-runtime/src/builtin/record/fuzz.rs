//! The checks that the fuzzers in `fuzz/` run on the record format.

#![allow(clippy::missing_panics_doc, reason = "a panic reports a finding")]

use super::format::{read, time, write};
use super::rules::{Caller, CallerRole, Now, Record, Saved};
use crate::store::LockMode;

/// Checks that `text` survives a round trip, both as a whole record and as the token, owner and
/// result inside a record.
pub fn record(text: &str) {
    let until = time(1);
    let caller = Caller {
        role: CallerRole::Holds,
        mode: LockMode::Read,
        until,
        since: 1,
        token: text.into(),
        owner: text.into(),
    };
    let result = Some(Saved {
        text: text.into(),
        until,
    });
    let around = Record {
        holders: vec![caller],
        result,
        ..Record::default()
    };
    for record in read(text).into_iter().chain([around]) {
        assert_eq!(read(&write(&record)).as_ref(), Some(&record));
        // Check that `status` doesn't panic when it does arithmetic on the stored times.
        record.status(
            "key",
            Now {
                time: until,
                unix_micros: 1,
            },
        );
    }
}
