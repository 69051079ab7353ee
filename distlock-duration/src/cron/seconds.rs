//! Parses expressions that start with a seconds field.
//!
//! This format is used by the `cron` and `croner` crates, Spring and Quartz, but these schedulers
//! don't agree on its meaning. They number weekdays differently (see `weekdays`). They also differ
//! if an expression specifies both a day and a weekday: `croner` runs when either one matches,
//! `cron` and Spring require both to match, and Quartz rejects the expression.
//!
//! This module therefore interprets the expression in each dialect. It writes each interpretation,
//! or *reading*, as an unambiguous weekday field, which uses names and can start with `+` for
//! "both" or `|` for "either". The expression is accepted if all readings are the same. Otherwise,
//! the error shows the complete expression for each reading.

use super::weekdays::{Dialect, has_open_step};
use super::{Expression, crontab, matches_a_date, mistakes, read_field};

/// The valid fields of an expression with seconds.
#[derive(Clone, Copy)]
struct Fields<'a> {
    second: &'a str,
    minute: &'a str,
    hour: &'a str,
    day: &'a str,
    month: &'a str,
    /// The `+` or `|` before the weekday, or an empty string.
    operator: &'a str,
    weekday: &'a str,
}

/// How one dialect interprets an expression, written as an unambiguous weekday field and its
/// operator (`+`, `|` or empty).
#[derive(PartialEq, Eq)]
struct Reading<'a> {
    operator: &'a str,
    weekday: String,
}

/// Parses six fields, or seven with `*` as the year.
pub(super) fn parse(words: &[&str]) -> Result<Expression, String> {
    let fields = Fields::new(words)?;

    let readings = fields.readings();
    if readings.len() > 1 {
        return Err(fields.ambiguity(&readings));
    }

    fields.expression()
}

impl<'a> Fields<'a> {
    fn new(words: &[&'a str]) -> Result<Fields<'a>, String> {
        if let Some(message) = mistakes::other_format(words) {
            return Err(message);
        }

        let ([second, minute, hour, day, month, sixth]
        | [second, minute, hour, day, month, sixth, "*"]) = *words
        else {
            return Err(mistakes::WRONG_COUNT.to_owned());
        };

        // Check the sixth word first, because it reveals whether the input is a whole crontab line.
        let (operator, weekday) = sixth.split_at(usize::from(sixth.starts_with(['+', '|'])));
        if weekday.contains('+') || weekday.is_empty() || read_field(5, weekday).is_none() {
            return Err(mistakes::wrong_sixth_word(weekday));
        }

        if let Some(message) = mistakes::wrong_field(&[second, minute, hour, day, month]) {
            return Err(format!(
                "{message} (this expression starts with a seconds field)"
            ));
        }

        if operator == "|" && (is_unset(day) || is_unset(weekday)) {
            return Err(
                "uses `|`, which needs both a day and a weekday; remove the `|`".to_owned(),
            );
        }

        Ok(Fields {
            second,
            minute,
            hour,
            day,
            month,
            operator,
            weekday,
        })
    }

    /// Returns each distinct interpretation of the expression, along with the dialects that use it.
    fn readings(&self) -> Vec<(Reading<'a>, Vec<Dialect>)> {
        let mut readings: Vec<(Reading<'a>, Vec<Dialect>)> = Vec::new();
        for dialect in Dialect::ALL {
            let Some(reading) = self.reading(dialect) else {
                continue;
            };
            match readings.iter_mut().find(|(known, _)| *known == reading) {
                Some((_, dialects)) => dialects.push(dialect),
                None => readings.push((reading, vec![dialect])),
            }
        }
        readings
    }

    /// Returns `None` if the expression is invalid in `dialect`.
    fn reading(&self, dialect: Dialect) -> Option<Reading<'a>> {
        let weekdays = dialect.weekdays(self.weekday)?;
        let is_whole_month = read_field(3, self.day)?.pattern.days.values().len() == 31;
        let is_daily = is_whole_month && weekdays.is_whole_week();

        let operator = match (self.operator, dialect) {
            ("", _) if is_unset(self.day) || is_unset(self.weekday) || is_daily => "",
            ("", Dialect::Cron) if self.has_nth_weekday() => return None,
            ("", Dialect::Cron | Dialect::Spring) => "+",
            ("", Dialect::Croner) => "|",
            (written, _) => written,
        };

        Some(Reading {
            operator,
            weekday: weekdays.to_string(),
        })
    }

    /// Returns the error message for an ambiguous expression. It suggests a replacement for each
    /// reading that matches at least one date.
    fn ambiguity(&self, readings: &[(Reading<'_>, Vec<Dialect>)]) -> String {
        let mut choices = Vec::new();
        for (reading, dialects) in readings {
            let form = Fields {
                operator: reading.operator,
                weekday: &reading.weekday,
                ..*self
            };

            let has_due_time = form
                .expression()
                .is_ok_and(|it| matches_a_date(&it.pattern));
            if has_due_time {
                choices.push(self.choice(&form, dialects));
            }
        }

        if choices.is_empty() {
            return mistakes::NO_DATE.to_owned();
        }
        format!(
            "is ambiguous because schedulers interpret its day and weekday fields differently; \
             write {}",
            choices.join("; or ")
        )
    }

    /// Formats one suggestion for the error about an ambiguous expression. `form` is an unambiguous
    /// way to write what the expression means in `dialects`.
    fn choice(&self, form: &Fields<'_>, dialects: &[Dialect]) -> String {
        let rule = match form.operator {
            "+" => " if both the day and the weekday must match,",
            "|" => " if either the day or the weekday may match,",
            _ => "",
        };

        let mut names = Vec::new();
        for dialect in dialects {
            match dialect {
                Dialect::Cron if self.has_nth_weekday() => names.push("Quartz"),
                // Quartz takes a weekday only with `?` as the day.
                Dialect::Cron if self.day == "?" => names.extend(["the `cron` crate", "Quartz"]),
                Dialect::Cron => names.push("the `cron` crate"),
                Dialect::Spring => names.push("Spring"),
                Dialect::Croner if has_open_step(self.weekday) => {
                    names.push("`croner` before 5.1.3");
                }
                Dialect::Croner => names.push("`croner`"),
            }
        }
        let commas = names.len().saturating_sub(2);
        let names = names.join(" and ").replacen(" and ", ", ", commas);

        // `tokio-cron-scheduler` is built on `croner`, but requires both the day and the weekday to
        // match. Point this out, or its users would wrongly choose the form that we suggest for
        // `croner`.
        let exception = if form.operator == "|" && self.operator.is_empty() {
            " by default (but not in `tokio-cron-scheduler`, which requires both to match)"
        } else {
            ""
        };
        format!("`{}`{rule} as in {names}{exception}", form.text())
    }

    /// Returns whether the weekday has `L` or `#`, which the `cron` crate rejects.
    fn has_nth_weekday(&self) -> bool {
        self.weekday.contains(['L', '#'])
    }

    /// Translates the fields to crontab syntax, and parses the result.
    fn expression(&self) -> Result<Expression, String> {
        // `|` means that either the day or the weekday must match. A crontab already works that way
        // unless one of those fields begins with `*`, so drop the operator and replace any leading
        // `*` with a range.
        let (day, weekday) = if self.operator == "|" {
            (
                without_star(self.day, "1-31"),
                without_star(self.weekday, "0-7"),
            )
        } else {
            (self.day.to_owned(), self.sixth())
        };

        let mut expression = crontab([
            self.second,
            self.minute,
            self.hour,
            &day,
            self.month,
            &weekday,
        ])?;

        if self.second.parse() != Ok(0_u8) {
            expression.text = self.text();
        }
        expression.warning = expression.warning.or_else(|| self.warning());
        Ok(expression)
    }

    /// Warns about a `W` day that can fall on a Sunday at the end of a month. Spring moves such a
    /// run to the next month, which our syntax can't express.
    fn warning(&self) -> Option<String> {
        let mut days = self.day.split(',');
        let day = days.find(|day| ["28W", "29W", "30W", "31W"].contains(day))?;
        Some(format!(
            "if `{day}` is a Sunday that ends its month, it is due on the Friday before, unlike in \
             Spring; for the last working day, write `LW`"
        ))
    }

    fn text(&self) -> String {
        let sixth = self.sixth();
        [
            self.second,
            self.minute,
            self.hour,
            self.day,
            self.month,
            &sixth,
        ]
        .join(" ")
    }

    fn sixth(&self) -> String {
        format!("{}{}", self.operator, self.weekday)
    }
}

/// Returns whether a day or weekday field is unrestricted, so that the other of the two fields
/// determines the dates.
fn is_unset(field: &str) -> bool {
    matches!(field.split(',').next(), Some("*" | "?"))
}

/// Replaces a leading `*` or `?` with `range`, which covers all values of the field.
fn without_star(field: &str, range: &str) -> String {
    match field.strip_prefix(['*', '?']) {
        Some(step) => format!("{range}{step}"),
        None => field.to_owned(),
    }
}
