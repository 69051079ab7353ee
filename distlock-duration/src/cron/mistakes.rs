//! Error messages that explain how to fix a cron expression.

use super::{FIELDS, read_field};

pub(super) const NO_DATE: &str = "matches no date";

pub(super) const WRONG_COUNT: &str = "needs five fields: minute, hour, day, month and weekday, as in \
                                      `0 2 * * *`, or six that begin with the second";

/// Returns the error message for the first invalid field. `fields` begins with the second.
pub(super) fn wrong_field(fields: &[&str]) -> Option<String> {
    let mut fields = fields.iter().enumerate();
    let (index, field) = fields.find(|(index, field)| read_field(*index, field).is_none())?;
    let (name, _, values) = FIELDS.get(index)?;

    if *name == "day" && field.contains("L-") {
        return Some(format!(
            "has `{field}` as its day, and no offset from the last day is supported; write `L` for \
             the last day, or a range such as `25-28`, and let the job itself skip the other days"
        ));
    }

    Some(backward_range(index, field).unwrap_or_else(|| {
        format!("has `{field}` as its {name}; write {values}, or `*`, a list, a range or a step")
    }))
}

/// Returns the error message for an invalid sixth word. That may be a command, so it isn't quoted.
pub(super) fn wrong_sixth_word(word: &str) -> String {
    if word == "L" {
        return "has only `L` as its weekday; write `SAT` for each Saturday, as Quartz reads it, or \
                a form such as `FRIL` for the last Friday of the month"
            .to_owned();
    }

    let advice = "has no weekday as its sixth field; write `SUN` to `SAT`, or `*`, a list or a \
                  range, and leave out a command or a comment";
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
    let fix = "split it, as in `22-23,0-2` or `FRI-SUN,MON`";
    Some(format!(
        "has `{field}` as its {name}, and a range can't run backwards; {fix}"
    ))
}

/// Returns an error message if `words` are a line of a crontab, or have the format of a scheduler
/// that isn't supported.
pub(super) fn other_format(words: &[&str]) -> Option<String> {
    let advice = match words {
        [first, ..] if first.contains('=') => {
            "leave out the variable, and set a time zone with `tz`"
        }
        [first, ..]
            if *first == "@EVERY"
                || crate::parse(&first.to_lowercase()).is_ok_and(|time| !time.is_zero()) =>
        {
            "for a fixed period, use `every`"
        }
        _ if words
            .iter()
            .any(|word| word.starts_with(',') || word.ends_with(',')) =>
        {
            "remove the space from its list"
        }
        [first, ..] if first.starts_with('@') || !words.iter().skip(6).all(|it| is_numeric(it)) => {
            "leave out the command or the comment"
        }
        // AWS has `?` as its day or its weekday. With a leading second, those would be the hour and
        // the month, where `?` is invalid. So no expression is valid in both formats.
        [_, _, day, _, weekday, year]
            if [*day, *weekday].contains(&"?") || year.len() >= 4 && year.starts_with("20") =>
        {
            "leave out the year, and write weekdays by name"
        }
        [_, _, _, _, _, _, year] if *year != "*" => {
            "leave out the year, or write `*` for it, and let the job itself skip other years"
        }
        _ => return None,
    };
    Some(format!("{WRONG_COUNT}; {advice}"))
}

fn is_numeric(word: &str) -> bool {
    word.chars()
        .all(|c| c.is_ascii_digit() || "*?,-/".contains(c))
}
