//! Parses human-readable durations, such as `30s`, `1m 30s`, `1.5h`, `1H` and ISO 8601's `PT10M`.
//!
//! The `cron` feature adds a parser for cron expressions. The library and the command also share
//! [`trimmed`] and [`unquoted`], so that they read every setting in the same way.
//!
//! Each error message says what is wrong and how to fix it. It is phrased as the end of a sentence
//! whose subject is the input, such as "is missing a unit; write ..".

#[cfg(feature = "cron")]
pub mod cron;
mod trim;

use std::time::Duration;

use humantime::DurationError;

pub use self::trim::{trimmed, unquoted};

const OUT_OF_RANGE: &str = "is out of range";
const NOT_ISO: &str = "is not a valid ISO 8601 duration; expected a value such as `\"PT30S\"`, \
                       `\"PT1H30M\"` or `\"P1D\"`";

/// Parses a duration that includes its units, such as `1m 30s`.
///
/// # Errors
///
/// Returns a message that explains what is wrong with `text`.
pub fn parse(text: &str) -> Result<Duration, String> {
    let text = trimmed(text);
    if text.starts_with('-') {
        return Err("can't be negative; use a duration such as `\"30s\"`".to_owned());
    }

    if is_one_year(text) {
        return Ok(Duration::from_hours(365 * 24));
    }

    match text.strip_prefix(['P', 'p']) {
        Some(rest) if rest.starts_with(|c: char| c.is_ascii_digit() || c == 'T' || c == 't') => {
            iso(rest)
        }
        _ => sum(terms(text).into_iter().map(term)).map_err(|problem| {
            with_last_unit(text).map_or(problem, |whole| {
                format!("is missing a unit after the last number; write `\"{whole}\"`")
            })
        }),
    }
}

/// Returns whether `text` is just `1y` or `12months`. We treat these as exactly 365 days, because
/// `humantime`'s year is a few hours longer and would exceed the limit for most options.
fn is_one_year(text: &str) -> bool {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(0));
    let unit = unit.trim_start().to_ascii_lowercase();
    matches!(
        (number, unit.as_str()),
        ("1", "y" | "yr" | "year" | "years") | ("12", "month" | "months")
    )
}

/// Adds the next smaller unit to a trailing number, so that `1h30` becomes `1h30m`.
fn with_last_unit(text: &str) -> Option<String> {
    let before = text.trim_end_matches(|c: char| c.is_ascii_digit());
    let unit = match before.trim_end().chars().next_back()? {
        'd' => 'h',
        'h' => 'm',
        'm' => 's',
        _ => return None,
    };

    let whole = format!("{text}{unit}");
    let is_valid = before.len() < text.len() && sum(terms(&whole).into_iter().map(term)).is_ok();
    is_valid.then_some(whole)
}

/// Parses a duration like [`parse`], but treats a number without a unit as seconds.
///
/// This matches the behavior of the `flock` and `timeout` commands.
///
/// # Errors
///
/// Returns a message that explains what is wrong with `text`.
pub fn parse_or_seconds(text: &str) -> Result<Duration, String> {
    let seconds = trimmed(text)
        .parse()
        .ok()
        .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    seconds.map_or_else(|| parse(text), Ok)
}

/// Parses what follows the `P` of an ISO 8601 duration.
fn iso(text: &str) -> Result<Duration, String> {
    let text = text.to_ascii_lowercase().replace(',', ".");
    let parts = match text.split_once('t') {
        Some(("", time)) => vec![(time, "hms")],
        Some((date, time)) => vec![(date, "wd"), (time, "hms")],
        None => vec![(text.as_str(), "wd")],
    };
    sum(parts.into_iter().map(|(part, units)| iso_part(part, units)))
}

/// Parses the date or the time part. Each of `units` may occur once, in that order.
fn iso_part(part: &str, units: &str) -> Result<Duration, String> {
    let mut allowed = units.chars();
    sum(terms(part).into_iter().map(|text| {
        match text
            .trim_start_matches(|c: char| c.is_ascii_digit() || c == '.')
            .parse::<char>()
        {
            // `any` consumes the units up to the match, which enforces their order.
            Ok(unit) if allowed.any(|allowed| allowed == unit) => term(text),
            Ok('m' | 'y') if units == "wd" => Err(
                "uses months or years, which vary in length; use days instead, or a value such as \
                 `\"PT10M\"` for minutes"
                    .to_owned(),
            ),
            _ => Err(NOT_ISO.to_owned()),
        }
    }))
}

/// Splits `1h 30m` into `1h ` and `30m`. An empty string produces one empty term.
fn terms(mut text: &str) -> Vec<&str> {
    let mut terms = Vec::new();
    loop {
        let unit = text.trim_start_matches(|c: char| !c.is_alphabetic());
        let rest = unit.trim_start_matches(|c: char| !c.is_ascii_digit());
        terms.push(text.split_at(text.len() - rest.len()).0);
        if rest.is_empty() {
            return terms;
        }
        text = rest;
    }
}

/// Parses one number with its unit.
fn term(text: &str) -> Result<Duration, String> {
    let unit = text.trim_matches(|c: char| !c.is_alphabetic());
    // `M` is ambiguous: a month to humantime, and a minute in ISO 8601's `PT10M`.
    if unit == "M" {
        return Err(
            "has the unknown unit `M`; use `m` for minutes or `month` for months".to_owned(),
        );
    }

    humantime::parse_duration(&text.to_ascii_lowercase()).map_err(|error| match error {
        DurationError::UnknownUnit { value, .. } if unit.is_empty() => {
            format!("is missing a unit; write `\"{value}s\"` or `\"{value}ms\"`")
        }
        DurationError::UnknownUnit { start, end, .. } => {
            format!(
                "has the unknown unit `{}`; use `ms`, `s`, `m` or `h`",
                text.get(start..end).unwrap_or(unit)
            )
        }
        DurationError::NumberOverflow => OUT_OF_RANGE.to_owned(),
        _ => "is not a duration; expected a value such as `\"30s\"` or `\"1m 30s\"`".to_owned(),
    })
}

/// Adds up the terms. We don't let `humantime` do this, because it panics if the sum is exactly
/// 2^64 seconds.
fn sum(mut terms: impl Iterator<Item = Result<Duration, String>>) -> Result<Duration, String> {
    terms.try_fold(Duration::ZERO, |sum, term| {
        sum.checked_add(term?)
            .ok_or_else(|| OUT_OF_RANGE.to_owned())
    })
}

#[cfg(test)]
mod tests;
