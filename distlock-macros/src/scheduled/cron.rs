//! Checks `cron` and `tz` if they are literals. Other values are checked when the schedule starts.

use syn::Expr;

use crate::parse::args::Args;
use crate::parse::literal::Literal;

#[cfg(not(feature = "cron"))]
pub(super) fn check(args: &mut Args) {
    args.reject(
        "cron",
        "`cron` requires distlock's `cron` feature; enable it in Cargo.toml, or use `every` \
         instead",
    );
}

#[cfg(feature = "cron")]
pub(super) fn check(args: &mut Args) {
    for (name, parse) in [
        ("cron", expression as fn(&str) -> Result<(), String>),
        ("tz", zone),
    ] {
        // Treat a non-string literal as an empty string, which both checks reject.
        args.checked(name, |_, value| {
            Literal::of(value).map_or(Ok(()), |text| parse(&text.text().unwrap_or_default()))
        });
    }
}

/// Returns the name of a warning if a literal cron expression probably runs more often than
/// intended.
///
/// This applies if it matches every minute of specific hours, as `"* 2 * * *"` does, or every
/// second of specific minutes. The author almost always meant a single run in each of those hours
/// or minutes. A range such as `9-17` doesn't trigger the warning.
pub(super) fn too_often(expression: &Expr) -> Option<&'static str> {
    let text = Literal::of(expression)?.text()?;
    let fields: Vec<_> = text.split_whitespace().collect();
    let (second, minute, hour) = match *fields {
        [minute, hour, _, _, _] => ("0", minute, hour),
        [second, minute, hour, _, _, _, ..] => (second, minute, hour),
        _ => return None,
    };

    let has_single_values =
        |field: &str| !["*", "*/1", "0/1"].contains(&field) && !field.contains('-');
    let has_each_minute = minute == "*" && has_single_values(hour);
    if second == "*" && (has_single_values(minute) || has_each_minute) {
        Some("job_runs_each_second")
    } else {
        has_each_minute.then_some("job_runs_each_minute")
    }
}

/// Checks a cron expression.
#[cfg(feature = "cron")]
fn expression(text: &str) -> Result<(), String> {
    distlock_duration::cron::parse(text)
        .map(drop)
        .map_err(|problem| format!("`cron` {problem}"))
}

/// Checks the name of a time zone.
///
/// The error never suggests a similar name, because that zone may have a very different time. For
/// example, `Etc/GMT+8` is 16 hours behind what people mean by `GMT+8`.
#[cfg(feature = "cron")]
fn zone(name: &str) -> Result<(), String> {
    let zones = jiff::tz::TimeZoneDatabase::bundled();
    if zones.get(name.trim()).is_ok_and(|zone| !zone.is_unknown()) {
        return Ok(());
    }

    Err("`tz` is not a known time zone; use an IANA name such as `\"Europe/Berlin\"`".to_owned())
}
