//! Parses cron expressions as a crontab does. The crate `croner` finds their times. This module
//! adds the crontab rules that it lacks, and error messages that say how to fix an expression.

use croner::Cron;
use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use jiff::Timestamp;
use jiff::tz::TimeZone;

const MAX_EXPRESSION_BYTES: usize = 1_000;

/// The name of each field, its number of values, and how to write them.
const FIELDS: [(&str, u32, &str); 5] = [
    ("minute", 60, "0 to 59"),
    ("hour", 24, "0 to 23"),
    ("day", 31, "1 to 31, or `L`"),
    ("month", 12, "1 to 12, or `JAN` to `DEC`"),
    ("weekday", 7, "0 to 7, or `SUN` to `SAT`"),
];

/// A cron expression that matches some date.
#[derive(Debug)]
pub struct Expression {
    /// The parsed expression, which finds the matching times.
    pub pattern: Cron,
    /// The expression in capitals, with single spaces.
    pub text: String,
    /// An explanation of how the expression is read, if its author may have meant something else.
    pub warning: Option<String>,
}

/// Parses five fields, or a nickname such as `@daily`.
///
/// # Errors
///
/// Returns a message that says what is wrong with the text. It quotes at most one field, because a
/// whole line of a crontab may have a password.
pub fn parse(text: &str) -> Result<Expression, String> {
    let text = crate::trimmed(text)
        .split_whitespace()
        .collect::<Vec<_>>()
        .join(" ")
        .to_uppercase();
    if text.len() > MAX_EXPRESSION_BYTES {
        return Err("has more than 1,000 bytes".to_owned());
    }
    let (pattern, warning) = match *text.split(' ').collect::<Vec<_>>() {
        [nickname] if nickname.starts_with('@') => {
            let unknown = "is no known nickname; write `@hourly`, `@daily`, `@weekly`, `@monthly` \
                           or `@yearly`";
            (read(nickname, false).ok_or(unknown)?, None)
        }
        [minute, hour, day, month, weekday]
            if !minute.starts_with('@') && !minute.contains('=') =>
        {
            five_fields([minute, hour, day, month, weekday])?
        }
        ref words => {
            let fields = "five fields: minute, hour, day, month and weekday, as in `0 2 * * *`";
            return Err(format!("needs {fields}{}", advice_for_other_words(words)));
        }
    };
    let start = Timestamp::UNIX_EPOCH.to_zoned_datetime(TimeZone::UTC);
    pattern
        .find_next_occurrence(&start, false)
        .map_err(|_| "matches no date")?;
    Ok(Expression {
        pattern,
        text,
        warning,
    })
}

/// Parses the five fields, and returns the pattern with an optional warning.
///
/// In a crontab, a date has to match the day or the weekday. If one of the two begins with `*`, it
/// has to match both.
///
/// Other schedulers apply that rule only to `*` and `*/1`. A step that covers the whole field, as
/// in `1-7 * */7`, has no other use than to ask for the crontab's rule. So only the steps in
/// between are ambiguous. They mean "or", with a warning.
fn five_fields(fields: [&str; 5]) -> Result<(Cron, Option<String>), String> {
    let [_, _, day, _, weekday] = fields;
    let steps = [(step_of_star(day), 31), (step_of_star(weekday), 7)];
    let needs_both = steps
        .iter()
        .any(|(step, size)| step.is_some_and(|step| step == 1 || step >= *size));
    let pattern = read(&fields.join(" "), needs_both).ok_or_else(|| wrong_field(fields))?;
    let is_ambiguous =
        !needs_both && !weekday.starts_with('+') && steps.iter().any(|(step, _)| step.is_some());
    let warning = if is_ambiguous {
        Some(
            "it is due on each of its days and on each of its weekdays; if a date must match both, \
             write `+` before the weekday"
                .to_owned(),
        )
    } else if weekday
        .split(',')
        .any(|entry| entry.contains('/') && !entry.contains(['*', '-']))
    {
        Some(
            "a step from one weekday counts up to Sunday, as 7; write a list such as `MON,WED,FRI`"
                .to_owned(),
        )
    } else {
        // A long step in the day or weekday is intended if it is what makes a date match both.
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
                 period, use `every`"
            )
        })
    };
    Ok((pattern, warning))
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

/// Parses an expression with `croner`, configured as a crontab.
fn read(text: &str, needs_day_and_weekday: bool) -> Option<Cron> {
    let parser = CronParser::builder()
        .seconds(Seconds::Disallowed)
        .year(Year::Disallowed)
        .sloppy_ranges(true);
    // As in cronie, only a minute or an hour that begins with `*` follows real time when the
    // clocks change. croner's own rule would also count `2-10/4`.
    let has_wildcard = text
        .split(' ')
        .take(2)
        .any(|field| field.starts_with(['*', '@']));
    let rule = if has_wildcard {
        FixedTimeRule::NoWildcard
    } else {
        FixedTimeRule::All
    };
    parser
        .fixed_time_rule(rule)
        .dom_and_dow(needs_day_and_weekday)
        .build()
        .parse(text)
        .ok()
}

/// Returns whether `field` is valid at position `index`, with `*` in all other fields.
fn is_valid(index: usize, field: &str) -> bool {
    read(
        &format!("{}{field}{}", "* ".repeat(index), " *".repeat(4 - index)),
        false,
    )
    .is_some()
}

/// Returns the error message for the first invalid field.
fn wrong_field(fields: [&str; 5]) -> String {
    let mut fields = fields.into_iter().zip(FIELDS).enumerate();
    let Some((index, (field, (name, _, values)))) =
        fields.find(|(index, (field, _))| !is_valid(*index, field))
    else {
        return "can't be read".to_owned();
    };
    let mut ranges = field
        .split([',', '/'])
        .filter_map(|entry| entry.split_once('-'));
    if ranges.any(|(from, to)| {
        !is_valid(index, &format!("{from}-{to}")) && is_valid(index, &format!("{to}-{from}"))
    }) {
        let fix = "split it, as in `22-23,0-2` or `FRI-SUN,MON`";
        return format!("has `{field}` as its {name}, and a range can't run backwards; {fix}");
    }
    format!("has `{field}` as its {name}; write {values}, or `*`, a list, a range or a step")
}

/// Returns the end of the error message for a text that isn't five fields. Recognizes lines of a
/// crontab, and the formats of other schedulers.
fn advice_for_other_words(words: &[&str]) -> &'static str {
    let is_field = |word: &&str| {
        is_valid(4, word)
            || word
                .chars()
                .all(|c| c.is_ascii_digit() || "*,-/".contains(c))
    };
    match words {
        [first, ..] if first.contains('=') => {
            "; leave out the variable, and set a time zone with `tz`"
        }
        [first, ..]
            if *first == "@EVERY"
                || crate::parse(&first.to_lowercase()).is_ok_and(|time| !time.is_zero()) =>
        {
            "; for a fixed period, use `every`"
        }
        _ if words
            .iter()
            .any(|word| word.starts_with(',') || word.ends_with(',')) =>
        {
            "; remove the space from its list"
        }
        [first, ..] if first.starts_with('@') || !words.iter().skip(5).all(is_field) => {
            "; leave out the command or the comment"
        }
        [_, _, _, _, _, year] if year.len() == 4 && year.starts_with("20") => {
            "; leave out the year"
        }
        [_, _, "?", _, _, _] | [_, _, _, _, "?", _] => {
            "; leave out the year, and write weekdays by name"
        }
        [_, _, _, _, _, _] => "; leave out the seconds, and write weekdays by name",
        [_, _, _, _, _, _, _] => "; leave out the seconds and the year, and write weekdays by name",
        _ => "",
    }
}
