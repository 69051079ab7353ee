//! A parser for cron expressions.
//!
//! An expression with five fields is interpreted as it would be in a crontab. The `croner` crate
//! computes the matching times, and this module adds the crontab rules that `croner` doesn't
//! implement.
//!
//! An expression with a seconds field is first translated into that field plus the five crontab
//! fields (see the `seconds` module).

mod seconds;
mod weekdays;
mod portable;
mod names;
mod mistakes;
#[cfg(test)]
mod tests;

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use jiff::Timestamp;
use jiff::tz::TimeZone;

const MAX_EXPRESSION_BYTES: usize = 1_000;

/// The name of each field, its number of values, and how to write them.
const FIELDS: [(&str, u32, &str); 6] = [
    ("second", 60, "0 to 59"),
    ("minute", 60, "0 to 59"),
    ("hour", 24, "0 to 23"),
    ("day", 31, "1 to 31, or `L`"),
    ("month", 12, "1 to 12, or `JAN` to `DEC`"),
    ("weekday", 7, "0 to 7, or `SUN` to `SAT`"),
];

/// A parsed cron expression that matches at least one date.
#[derive(Debug)]
pub struct Expression {
    /// The parsed pattern, which computes the matching times.
    pub pattern: Cron,
    /// The normalized form of the expression, which jobs save in the store.
    ///
    /// It is in uppercase, uses single spaces and abbreviated names, and omits the year. It has six
    /// fields only if the seconds field isn't 0. Older versions of distlock interpret five fields
    /// the same way, and reject six.
    pub text: String,
    /// An explanation of how the expression is interpreted, if its author may have meant something
    /// else.
    pub warning: Option<String>,
}

/// Parses a cron expression.
///
/// The expression can have five fields, six fields starting with the seconds, or seven fields
/// ending with `*` for the year. It can also be a nickname such as `@daily`.
///
/// # Errors
///
/// Returns a message that explains what is wrong with `text`. The message quotes at most one word
/// that isn't a valid field, because a complete crontab line may contain a password.
pub fn parse(text: &str) -> Result<Expression, String> {
    let text = crate::trimmed(text)
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ")
        .to_uppercase();
    if text.len() > MAX_EXPRESSION_BYTES {
        return Err("is longer than the limit of 1,000 bytes".to_owned());
    }

    let text = names::shortened(&text);
    let expression = match *text.split(' ').collect::<Vec<_>>() {
        [name] if name.starts_with('@') => nickname(name)?,
        [minute, hour, day, month, weekday]
            if !minute.starts_with('@') && !minute.contains('=') =>
        {
            crontab(["0", minute, hour, day, month, weekday])?
        }
        ref words => seconds::parse(words)?,
    };

    if !matches_a_date(&expression.pattern) {
        return Err(mistakes::NO_DATE.to_owned());
    }
    Ok(expression)
}

fn nickname(name: &str) -> Result<Expression, &'static str> {
    let unknown = "is not a supported nickname; use `@hourly`, `@daily`, `@weekly`, `@monthly` \
                   or `@yearly`";
    Ok(Expression {
        pattern: read(name, DateMatch::DayOrWeekday).ok_or(unknown)?,
        text: name.to_owned(),
        warning: None,
    })
}

/// Parses a seconds field and the five crontab fields. The returned `text` contains only those
/// five.
///
/// In a crontab, a date must match either the day or the weekday. If either field starts with `*`,
/// the date must match both.
///
/// Other schedulers require both to match only if a field is `*` or `*/1`. We do the same, and also
/// require both if a step spans the whole field, as in `1-7 * */7`. The only reason to write such a
/// step is to make a crontab require both. Any other step after `*` is ambiguous, so we accept a
/// match on either field and return a warning.
fn crontab(fields: [&str; 6]) -> Result<Expression, String> {
    let [.., day, _, weekday] = fields;
    let steps = [(step_of_star(day), 31), (step_of_star(weekday), 7)];
    let needs_both = steps
        .iter()
        .any(|(step, size)| step.is_some_and(|step| step == 1 || step >= *size));

    let date_match = if needs_both {
        DateMatch::DayAndWeekday
    } else {
        DateMatch::DayOrWeekday
    };
    let pattern = read(&fields.join(" "), date_match).ok_or_else(|| {
        mistakes::wrong_field(&fields).unwrap_or_else(|| "could not be parsed".to_owned())
    })?;

    let is_ambiguous =
        !needs_both && !weekday.starts_with('+') && steps.iter().any(|(step, _)| step.is_some());
    let warning = if is_ambiguous {
        Some(
            "it is due on each of its days and on each of its weekdays; if a date must match both, \
             write `+` before the weekday"
                .to_owned(),
        )
    } else if weekdays::has_open_step(weekday) {
        Some(
            "a step from one weekday counts up to Sunday, as 7; write a list such as `MON,WED,FRI`"
                .to_owned(),
        )
    } else {
        // Warn about a step that is larger than its field. The exception is a day or weekday step
        // that is only there to require that both of those fields match.
        let asks_for_both = |name| {
            needs_both
                && steps.iter().all(|(step, _)| *step != Some(1))
                && ["day", "weekday"].contains(name)
        };
        let long = fields
            .iter()
            .zip(&FIELDS)
            .find(|(field, (name, size, _))| !asks_for_both(name) && has_step_above(field, *size));
        long.map(|(_, (name, ..))| {
            format!(
                "the step of its {name} is too long, so only the first {name} counts; for a fixed \
                 period, use the `every` option"
            )
        })
    };

    Ok(Expression {
        pattern,
        text: fields[1..].join(" "),
        warning,
    })
}

/// Returns the step of a field that begins with `*` or `?`.
fn step_of_star(field: &str) -> Option<u32> {
    match field.split(',').next()?.strip_prefix(['*', '?'])? {
        "" => Some(1),
        step => step.strip_prefix('/')?.parse().ok(),
    }
}

fn has_step_above(field: &str, size: u32) -> bool {
    field
        .split(',')
        .filter_map(|entry| entry.split_once('/')?.1.parse::<u32>().ok())
        .any(|step| step > size)
}

fn matches_a_date(pattern: &Cron) -> bool {
    let start = Timestamp::UNIX_EPOCH.to_zoned_datetime(TimeZone::UTC);
    pattern.find_next_occurrence(&start, false).is_ok()
}

/// What a date must match if an expression restricts both the day and the weekday.
#[derive(Clone, Copy, PartialEq, Eq)]
enum DateMatch {
    DayOrWeekday,
    DayAndWeekday,
}

/// Parses six fields or a nickname with `croner`, configured as a crontab.
fn read(text: &str, date_match: DateMatch) -> Option<Cron> {
    let parser = CronParser::builder()
        .seconds(Seconds::Optional)
        .year(Year::Disallowed)
        .sloppy_ranges(true);

    // When the clocks change, a job follows elapsed time rather than local time only if its minute
    // or hour field begins with `*`, as in cronie. We check this ourselves, because `croner` would
    // also treat `2-10/4` as a wildcard.
    let mut minute_and_hour = text.split(' ').skip(1).take(2);
    let has_wildcard = text.starts_with('@') || minute_and_hour.any(|field| field.starts_with('*'));
    let rule = if has_wildcard {
        FixedTimeRule::NoWildcard
    } else {
        FixedTimeRule::All
    };

    parser
        .fixed_time_rule(rule)
        .dom_and_dow(date_match == DateMatch::DayAndWeekday)
        .build()
        .parse(&portable::rewrite(text)?)
        .ok()
}

/// Parses `field` at position `index` of [`FIELDS`], with `*` in all other fields.
fn read_field(index: usize, field: &str) -> Option<Cron> {
    let mut fields = ["*"; 6];
    *fields.get_mut(index)? = field;
    read(&fields.join(" "), DateMatch::DayOrWeekday)
}
