//! The text format of a record, which is described in `FORMATS.md`.
//!
//! A record consists of a version line, the last fencing token, one line for each holder and queue
//! entry, and the saved result. The result comes last so that it doesn't need escaping.

use std::borrow::Cow;
use std::fmt::Write;

use percent_encoding::{
    AsciiSet, CONTROLS, PercentEncode, percent_decode_str, utf8_percent_encode,
};

use super::rules::{Caller, CallerRole, Record, Saved};
use crate::base::clock::Time;
use crate::store::LockMode;

/// The first line of a record.
const VERSION: &str = "record 1";

const ROLES: [(CallerRole, &str); 4] = [
    (CallerRole::Holds, "holds"),
    (CallerRole::Revoked, "revoked"),
    (CallerRole::Waits, "waits"),
    (CallerRole::Reserves, "reserves"),
];

/// Serializes a record.
pub(super) fn write(record: &Record) -> String {
    // The capacity is enough for a record with one holder. Write errors are ignored, because
    // writing to a `String` can't fail.
    let mut text = String::with_capacity(256);
    let _ = writeln!(text, "{VERSION}\ntoken {}", record.last_token);

    for Caller {
        role,
        mode,
        until,
        since,
        token,
        owner,
    } in record.holders.iter().chain(&record.queue)
    {
        let role = ROLES
            .iter()
            .find(|(known, _)| known == role)
            .map_or("", |(_, name)| name);
        let mode: Cow<'_, str> = match mode {
            LockMode::Exclusive => "exclusive".into(),
            LockMode::Read => "read".into(),
            LockMode::Permits(permits) => permits.to_string().into(),
        };

        let _ = writeln!(
            text,
            "{role} {mode} {} {since} {} {}",
            micros(*until),
            escape(token),
            escape(owner)
        );
    }

    if let Some(saved) = &record.result {
        let _ = write!(text, "result {}\n{}", micros(saved.until), saved.text);
    }
    text
}

/// Parses a record. Returns `None` if it is damaged or uses a newer format.
pub(super) fn read(text: &str) -> Option<Record> {
    let mut rest = text.strip_prefix(VERSION)?.strip_prefix('\n')?;
    let mut record = Record::default();
    while !rest.is_empty() {
        let line;
        (line, rest) = rest.split_once('\n')?;
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["token", token] => record.last_token = token.parse().ok()?,
            ["result", until] => {
                record.result = Some(Saved {
                    text: std::mem::take(&mut rest).into(),
                    until: time(until.parse().ok()?),
                });
            }
            [role, mode, until, since, token, owner] => {
                let role = ROLES.iter().find(|(_, name)| *name == role)?.0;
                let mode = match mode {
                    "exclusive" => LockMode::Exclusive,
                    "read" => LockMode::Read,
                    permits => LockMode::Permits(permits.parse().ok()?),
                };

                let callers = if matches!(role, CallerRole::Holds | CallerRole::Revoked) {
                    &mut record.holders
                } else {
                    &mut record.queue
                };
                callers.push(Caller {
                    role,
                    mode,
                    until: time(until.parse().ok()?),
                    since: since.parse().ok()?,
                    token: unescape(token)?,
                    owner: unescape(owner)?,
                });
            }
            _ => return None,
        }
    }

    Some(record)
}

/// Percent-encodes a string so that it contains no spaces or line breaks.
pub(crate) fn escape(text: &str) -> PercentEncode<'_> {
    const SEPARATORS: &AsciiSet = &CONTROLS.add(b' ').add(b'%');
    utf8_percent_encode(text, SEPARATORS)
}

/// Reverses [`escape`]. Returns `None` if the result isn't UTF-8.
pub(crate) fn unescape(text: &str) -> Option<String> {
    percent_decode_str(text)
        .decode_utf8()
        .ok()
        .map(String::from)
}

/// Appends two hexadecimal digits for each byte.
#[cfg(any(feature = "file", feature = "mysql"))]
pub(crate) fn push_hex(text: &mut String, bytes: &[u8]) {
    // Large results are encoded here on the thread that also sends renewals. The loop therefore
    // avoids function calls where it can, because a debug build wouldn't inline them.
    let digit = |value: u8| if value < 10 { b'0' + value } else { b'a' + value - 10 } as char;

    for &byte in bytes {
        text.push(digit(byte >> 4));
        text.push(digit(byte & 15));
    }
}

/// Converts a time to microseconds. Rounds up, so that no lease ends early.
pub(super) fn micros(time: Time) -> u64 {
    time.as_nanos().div_ceil(1_000)
}

/// Converts microseconds to a time.
pub(super) fn time(micros: u64) -> Time {
    Time::from_nanos(micros.saturating_mul(1_000))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_round_trip_and_truncated_records_do_not_panic() {
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..300 {
            let mut text = || {
                (0..random.usize(..9))
                    .filter_map(|_| random.choice(["a", " ", "\n", "%20", "ä", "result 1"]))
                    .collect()
            };
            let (token, owner, result): (String, String, String) = (text(), text(), text());
            let mode = random
                .choice([LockMode::Exclusive, LockMode::Read, LockMode::Permits(7)])
                .unwrap();
            let until = time(random.u64(..1 << 52));
            let caller = |role| Caller {
                role,
                mode,
                until,
                since: 7,
                token: token.clone(),
                owner: owner.clone(),
            };
            let record = Record {
                holders: [CallerRole::Revoked, CallerRole::Holds].map(caller).into(),
                queue: [CallerRole::Waits, CallerRole::Reserves].map(caller).into(),
                result: random.bool().then(|| Saved {
                    text: result.into(),
                    until,
                }),
                last_token: random.u64(..),
            };
            let written = write(&record);
            assert_eq!(read(&written).as_ref(), Some(&record));
            assert!(
                written
                    .char_indices()
                    .all(|(end, _)| read(&written[..end]).as_ref() != Some(&record))
            );
        }
        assert_eq!(read("record 2\ntoken 1\n"), None);
    }
}
