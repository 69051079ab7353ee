//! How each scheduler that supports seconds interprets a weekday field.
//!
//! | Scheduler | `1` | `0` | `*/2` begins on | `MON/2` ends on | `SUN-SUN` |
//! |---|---|---|---|---|---|
//! | the crate `cron`, Quartz | Sunday | invalid | Sunday | Saturday | Sunday |
//! | Spring | Monday | Sunday | Monday | Sunday | each day |
//! | `croner` | Monday | Sunday | Sunday | Sunday | Sunday |
//!
//! Since version 5.1.3, `croner` ends `MON/2` on Saturday.
//!
//! In this module, Sunday is 0 and the following Sunday is 7.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;

use super::names::WEEKDAYS;

/// A way to read the day and the weekday of an expression with seconds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Dialect {
    /// The `cron` crate and Quartz.
    Cron,
    Spring,
    Croner,
}

/// The days in a weekday field, as `(suffix, day)` pairs. The suffix is `#1` to `#5`, `L` or empty,
/// and the day is 0 to 6.
#[derive(PartialEq, Eq)]
pub(super) struct Weekdays<'a>(BTreeSet<(&'a str, usize)>);

/// The meaning of a weekday that is written without a `-`.
#[derive(Clone, Copy)]
enum SingleDay {
    /// Only that day, as in `MON`.
    Alone,
    /// The range from that day to the end of the week, as in `MON/2`.
    StartsRange,
}

impl Dialect {
    pub(super) const ALL: [Dialect; 3] = [Dialect::Cron, Dialect::Spring, Dialect::Croner];

    /// Interprets a field that `croner` accepts. Returns `None` if it contains a weekday number
    /// that is invalid in this dialect.
    pub(super) fn weekdays(self, field: &str) -> Option<Weekdays<'_>> {
        let mut weekdays = BTreeSet::new();
        for entry in field.split(',') {
            let (entry, suffix) = entry.split_at(entry.find(['#', 'L']).unwrap_or(entry.len()));
            let suffix = if suffix.ends_with('L') { "L" } else { suffix };

            let days = match entry.split_once('/') {
                Some((range, step)) => self
                    .range(range, SingleDay::StartsRange)?
                    .step_by(step.parse().ok()?),
                None => self.range(entry, SingleDay::Alone)?.step_by(1),
            };
            weekdays.extend(days.map(|day| (suffix, day % 7)));
        }
        Some(Weekdays(weekdays))
    }

    fn range(self, text: &str, single_day: SingleDay) -> Option<RangeInclusive<usize>> {
        let week = match self {
            Dialect::Cron => 0..=6,
            Dialect::Spring => 1..=7,
            Dialect::Croner => 0..=7,
        };
        if ["*", "?", ""].contains(&text) {
            return Some(week);
        }

        let Some((from, to)) = text.split_once('-') else {
            let day = self.day(text)?;
            return Some(match single_day {
                SingleDay::Alone => day..=day,
                SingleDay::StartsRange => day..=*week.end(),
            });
        };

        let (first, last) = (self.day(from)?, self.day(to)?);
        Some(match self {
            Dialect::Cron if last < first => first..=last + 7,
            Dialect::Spring => first % 7..=last,
            Dialect::Croner if to == "SUN" && from != "SUN" => first..=7,
            _ => first..=last,
        })
    }

    fn day(self, text: &str) -> Option<usize> {
        let named = WEEKDAYS.iter().position(|name| *name == text);
        match (self, named) {
            (Dialect::Spring, Some(0)) => Some(7),
            (_, Some(day)) => Some(day),
            (Dialect::Cron, None) => text.parse::<usize>().ok()?.checked_sub(1),
            (_, None) => text.parse().ok(),
        }
    }
}

/// Returns whether a field has a step that starts from a single weekday, as in `MON/2`.
pub(super) fn has_open_step(field: &str) -> bool {
    field
        .split(',')
        .any(|entry| entry.contains('/') && !entry.contains(['*', '-']))
}

impl Weekdays<'_> {
    pub(super) fn is_whole_week(&self) -> bool {
        (0..7).all(|day| self.0.contains(&("", day)))
    }
}

/// Writes the days as a field that means the same in each dialect.
impl fmt::Display for Weekdays<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let days: Vec<_> = self.0.iter().copied().collect();
        let is_next = |before: &(&str, usize), after: &(&str, usize)| {
            before.0.is_empty() && *after == ("", before.1 + 1)
        };

        let name = |day: &usize| WEEKDAYS.get(*day);
        let entries = days.chunk_by(is_next).filter_map(|run| match run {
            [(_, first), .., (_, last)] => Some(format!("{}-{}", name(first)?, name(last)?)),
            [(suffix, day)] => Some(format!("{}{suffix}", name(day)?)),
            [] => None,
        });
        f.write_str(&entries.collect::<Vec<_>>().join(","))
    }
}
