//! Parses and checks the values of the command's arguments.

use std::ffi::OsString;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use clap::builder::{OsStringValueParser, TypedValueParser};
use distlock::Config;
use distlock_duration::{trimmed, unquoted};
use serde_json::value::RawValue;

use super::MAX_KEEP;
use crate::messages::note;
use crate::quoting::{quoted, unmarked};

/// Parses a key. Also accepts a key that is wrapped in marker bytes, which is how we print keys
/// that shell quotes can't protect (see `quoting.rs`).
pub(super) fn any_key() -> impl TypedValueParser<Value = String> {
    OsStringValueParser::new().try_map(|argument: OsString| match argument.to_str() {
        Some(text) => Ok(text.to_owned()),
        None => unmarked(&argument),
    })
}

/// Parses a key with [`key`]. A key that is wrapped in marker bytes (see `quoting.rs`) isn't
/// checked.
pub(super) fn checked_key() -> impl TypedValueParser<Value = String> {
    OsStringValueParser::new().try_map(|argument: OsString| match argument.to_str() {
        Some(text) => key(text),
        None => unmarked(&argument),
    })
}

/// Parses a key, and only warns about surrounding quotes or whitespace, because existing scripts
/// share such keys.
fn key(text: &str) -> Result<String, &'static str> {
    let key = without_stray_characters(text)?;
    if unquoted(text) != text {
        note(&format!(
            "warning: the key {} has whitespace or quotes around it, so it doesn't share a lock \
             with the key {}",
            quoted(text),
            quoted(unquoted(text))
        ));
    }
    Ok(key)
}

/// Parses a prefix or a token, and rejects surrounding quotes or whitespace.
pub(super) fn name(text: &str) -> Result<String, &'static str> {
    let name = without_stray_characters(text)?;
    if unquoted(text) != text {
        return Err(
            "the value has whitespace or quotes around it, which would become part of the lock's \
             key; remove them",
        );
    }
    Ok(name)
}

/// Rejects invisible characters that a value picks up in a file. They would become part of the key,
/// so the command would take the wrong lock and could run at the same time as the intended lock's
/// holder.
fn without_stray_characters(text: &str) -> Result<String, &'static str> {
    if text.is_empty() {
        Err("the value is empty; if it comes from a shell variable, check that the variable is set")
    } else if text.contains('\r') {
        Err(
            "the value contains a carriage return; convert the script or file that it comes from \
             to Unix line endings",
        )
    } else if text.contains('\u{feff}') {
        Err(
            "the value contains a byte order mark (BOM); save the file that it comes from as UTF-8 \
             without a BOM",
        )
    } else {
        Ok(text.to_owned())
    }
}

/// Parses a holder's token, which may have been copied from JSON along with its quotes.
pub(super) fn token(text: &str) -> Result<String, &'static str> {
    name(unquoted(text))
}

/// Parses `--store-prefix`. An empty prefix is accepted because a service may use one, but
/// `connect.rs` warns about it.
pub(super) fn prefix(text: &str) -> Result<String, String> {
    if text.is_empty() {
        return Ok(String::new());
    }

    let prefix = name(text).map_err(|why| {
        format!(
            "{why}. If your existing data uses this exact prefix, percent-encode the prefix and \
             add it to the URL with `?prefix=`"
        )
    })?;

    // The library checks a prefix from a configuration file, but trusts one from its builder.
    serde_json::from_value::<Config>(serde_json::json!({ "prefix": prefix }))
        .map_err(|error| error.to_string().replace("invalid value of `prefix`: ", ""))?;
    Ok(prefix)
}

/// Validates JSON and keeps its text, so that no digit of a large number is lost.
pub(super) fn json(text: &str) -> Result<Box<RawValue>, String> {
    RawValue::from_string(trimmed(text).to_owned()).map_err(|error| {
        format!(
            "the value is not valid JSON: {error}; to pass a string, include the double quotes, \
             as in '\"receipt 7\"'"
        )
    })
}

pub(super) fn duration(text: &str) -> Result<Duration, String> {
    distlock_duration::parse_or_seconds(text).map_err(|problem| format!("the value {problem}"))
}

/// Parses how long the command is prevented from running again. Warns about a small number without
/// a unit, which was probably meant as hours or days.
pub(super) fn retention(text: &str) -> Result<Duration, String> {
    let time = duration(text)?;
    if let Ok(number) = text.trim().parse::<f64>()
        && (1.0..100.0).contains(&number)
    {
        note(&format!(
            "warning: `{number}` means {number} seconds, after which the command can run again; \
             add a unit, as in `{number}h` or `{number}s`"
        ));
    }
    Ok(time)
}

/// Parses how long a restored record is stored.
pub(super) fn keep(text: &str) -> Result<Duration, String> {
    let time = duration(text)?;
    if !(Duration::from_secs(1)..=MAX_KEEP).contains(&time) {
        return Err("must be between 1s and 365d".to_owned());
    }
    Ok(time)
}

/// An interval, or `None` for `off`.
#[derive(Clone, Copy)]
pub(crate) struct Interval(pub(crate) Option<Duration>);

pub(super) fn interval(text: &str) -> Result<Interval, String> {
    if text.trim().eq_ignore_ascii_case("off") {
        return Ok(Interval(None));
    }
    duration(text).map(|time| Interval(Some(time)))
}

/// Parses a time in a format that `distlock` or the log prints: a date and time with a UTC offset,
/// or seconds since 1970.
pub(super) fn date(text: &str) -> Result<SystemTime, String> {
    let text = unquoted(text);
    let of_date = || {
        let nanos = text.parse::<jiff::Timestamp>().ok()?.as_nanosecond();
        Some(Duration::from_nanos_u128(nanos.try_into().ok()?))
    };

    let time = text.parse().ok().map(Duration::from_secs).or_else(of_date);
    time.and_then(|time| UNIX_EPOCH.checked_add(time))
        .ok_or_else(|| {
            "expected a date and time with a UTC offset, such as 2027-01-04T02:00:00Z or \
             2027-01-04T02:00+01:00"
                .to_owned()
        })
}

/// Parses `--max-hold`, and rejects 0. The `timeout` command treats 0 as no limit, but here it
/// would stop every command immediately.
pub(super) fn limit(text: &str) -> Result<Duration, String> {
    let time = duration(text)?;
    if time.is_zero() {
        return Err("the value must be greater than 0; omit the option for no limit".to_owned());
    }
    Ok(time)
}
