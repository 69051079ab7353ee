//! Error messages that explain how to fix a cron expression.

use super::{FIELDS, read_field};

pub(super) const NO_DATE: &str = "doesn't match any date";

pub(super) const WRONG_COUNT: &str = "needs five fields (minute, hour, day, month and weekday, as \
                                      in `0 2 * * *`), or six with the seconds first";

/// Returns the error message for the first invalid field. `fields` begins with the seconds field.
pub(super) fn wrong_field(fields: &[&str]) -> Option<String> {
    let mut fields = fields.iter().enumerate();
    let (index, field) = fields.find(|(index, field)| read_field(*index, field).is_none())?;
    let (name, _, values) = FIELDS.get(index)?;

    if *name == "day" && field.contains("L-") {
        return Some(format!(
            "has `{field}` as its day, but offsets from the last day of the month aren't \
             supported; use `L` for the last day, or use a range such as `25-28` and check the \
             date inside the job"
        ));
    }

    Some(backward_range(index, field).unwrap_or_else(|| {
        format!(
            "has the invalid value `{field}` as its {name}; expected a value ({values}), `*`, a \
             list, a range or a step"
        )
    }))
}

/// Returns the error message for an invalid sixth word. The message doesn't quote the word, because
/// it may be the command from a crontab line.
pub(super) fn wrong_sixth_word(word: &str) -> String {
    if word == "L" {
        return "has a bare `L` as its weekday; write `SAT` for every Saturday (which is what `L` \
                means in Quartz), or a value such as `FRIL` for the last Friday of the month"
            .to_owned();
    }

    let advice = "has an invalid weekday in its sixth field; use `SUN` to `SAT`, `*`, a list or a \
                  range, use the `tz` option for a time zone, and remove any trailing command or \
                  comment";
    backward_range(5, word).unwrap_or_else(|| advice.to_owned())
}

/// Returns an error message if `field` has a range that is only valid the other way round.
fn backward_range(index: usize, field: &str) -> Option<String> {
    let is_valid = |from, to| read_field(index, &format!("{from}-{to}")).is_some();
    let mut ranges = field
        .split([',', '/'])
        .filter_map(|entry| entry.split_once('-'));
    ranges.find(|(from, to)| !is_valid(*from, *to) && is_valid(*to, *from))?;

    let (name, ..) = FIELDS.get(index)?;
    let fix = "split the range in two, as in `22-23,0-2` or `FRI-SUN,MON`";
    Some(format!(
        "has `{field}` as its {name}, but a range can't run backwards; {fix}"
    ))
}

/// Returns an error message if `words` are a line of a crontab, or have the format of a scheduler
/// that isn't supported.
pub(super) fn other_format(words: &[&str]) -> Option<String> {
    let advice = match words {
        [first, ..] if first.starts_with("CRON(") => {
            "this is Amazon's format, whose sixth field is a year; remove the year field and the \
             surrounding `cron()`, and write weekdays by name"
        }
        [first, ..] if first.contains('=') => {
            "remove the variable assignment, and use the `tz` option if you need a time zone"
        }
        [first, ..]
            if *first == "@EVERY"
                || crate::parse(&first.to_lowercase()).is_ok_and(|time| !time.is_zero()) =>
        {
            "to run at a fixed interval, use the `every` option"
        }
        _ if words
            .iter()
            .any(|word| word.starts_with(',') || word.ends_with(',')) =>
        {
            "remove the spaces around the commas"
        }
        [first, ..] if first.starts_with('@') || !words.iter().skip(6).all(|it| is_numeric(it)) => {
            "use the `tz` option for a time zone, and remove the trailing command or comment"
        }
        // Detect the AWS format, which has `?` as its day or weekday. In our six-field format,
        // those positions hold the hour and the month, where `?` is invalid, so no expression is
        // valid in both formats.
        [_, _, day, _, weekday, year]
            if [*day, *weekday].contains(&"?") && is_numeric(year)
                || year.len() >= 4 && year.starts_with("20") =>
        {
            "remove the year field, and write weekdays by name"
        }
        [_, _, _, _, _, _, year] if *year != "*" => {
            "remove the year field or set it to `*`, and check the year inside the job"
        }
        _ => return None,
    };
    Some(format!("{WRONG_COUNT}; {advice}"))
}

/// Returns whether `word` could be a field without names. An offset such as `-0500` is not.
fn is_numeric(word: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_digit() || "*?,-/".contains(c);
    !word.starts_with('-') && word.chars().all(is_allowed)
}
