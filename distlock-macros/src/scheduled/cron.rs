//! Checks `cron` and `tz` if they are literals. `distlock-runtime/src/jobs/cron.rs` makes the same checks when a schedule starts.

use syn::Expr;

use crate::args::Given;
use crate::mistakes::Mistakes;

#[cfg(not(feature = "cron"))]
pub(super) fn check(cron: &Given<Expr>, _: &Expr, mistakes: &mut Mistakes) {
    mistakes.under(&cron.name, "`cron` needs the Cargo feature `cron` of distlock; turn it on, or write `every`");
}

#[cfg(feature = "cron")]
pub(super) fn check(cron: &Given<Expr>, tz: &Expr, mistakes: &mut Mistakes) {
    for (value, judge) in [(&cron.value, expression as fn(&str) -> Result<(), String>), (tz, zone)] {
        if let Some(Err(message)) =
            crate::literal::Literal::of(value).map(|text| judge(&text.text().unwrap_or_default()))
        {
            mistakes.under(value, message);
        }
    }
}

#[cfg(feature = "cron")]
fn expression(text: &str) -> Result<(), String> {
    use croner::parser::{CronParser, Seconds, Year};

    let fields = text.split_whitespace().count();
    if fields != 5 && !text.trim().starts_with('@') {
        let hint = if fields > 5 { "; leave out the seconds" } else { "" };
        return Err(format!(
            "`cron` takes five fields: minute, hour, day, month and weekday, as in `\"0 2 * * *\"`{hint}"
        ));
    }
    let parser = CronParser::builder().seconds(Seconds::Disallowed).year(Year::Disallowed).sloppy_ranges(true).build();
    let pattern = parser.parse(text).map_err(|error| format!("`cron` can't be read: {error}"))?;
    let start = jiff::Timestamp::UNIX_EPOCH.to_zoned_datetime(jiff::tz::TimeZone::UTC);
    pattern.find_next_occurrence(&start, false).map(drop).map_err(|_| "`cron` matches no date".to_owned())
}

#[cfg(feature = "cron")]
fn zone(name: &str) -> Result<(), String> {
    let zones = jiff::tz::TimeZoneDatabase::bundled();
    if zones.get(name.trim()).is_ok_and(|zone| !zone.is_unknown()) {
        return Ok(());
    }
    let names: Vec<String> = zones.available().map(|name| name.to_string()).collect();
    let city = names.iter().map(String::as_str).find(|known| known.ends_with(&format!("/{name}")));
    Err(match city.or_else(|| crate::suggest::nearest(name, names.iter().map(String::as_str))) {
        Some(meant) => format!("`tz` names no time zone; did you mean `{meant}`?"),
        None => "`tz` names no time zone; write one such as `\"Europe/Berlin\"`".to_owned(),
    })
}
