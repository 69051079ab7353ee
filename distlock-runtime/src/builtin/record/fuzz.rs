//! The check of records for `fuzz/`.

#![allow(clippy::missing_panics_doc, reason = "a panic reports a finding")]

use super::format::{read, time, write};
use super::rules::{Caller, CallerRole, Now, Record, Saved};
use crate::store::LockMode;

/// Checks the round trips of `text` as a record, and as the token, owner and result in a record.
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
        // `status` calculates with the stored times.
        record.status(
            "key",
            Now {
                time: until,
                unix_micros: 1,
            },
        );
    }
}
