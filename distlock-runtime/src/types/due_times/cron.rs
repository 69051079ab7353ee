//! Calculates the due times of a cron expression in a time zone.
//!
//! The expression is parsed by `distlock_duration::cron`, which the attribute also uses. The
//! `croner` crate finds the matching times. All times are in seconds since 1970.
//!
//! `31W` means the working day nearest to the 31st. If the 31st is a Sunday, distlock runs the job
//! on the Friday before, whereas Spring moves the run into the next month.

use croner::JobType;
use jiff::Timestamp;
use jiff::tz::{TimeZone, TimeZoneDatabase};

use crate::LockError;
use crate::base::text::OneLine;
use crate::types::error::invalid;

/// A parsed cron expression with its time zone.
#[derive(Clone, Debug)]
pub(crate) struct Cron {
    pattern: croner::Cron,
    zone: TimeZone,
    /// The expression and the zone, with normalized case and spacing.
    pub(crate) text: String,
    /// A warning to log if cron implementations disagree about what the expression means.
    pub(crate) warning: Option<String>,
}

impl Cron {
    pub(crate) fn new(expression: &str, tz: &str) -> Result<Cron, LockError> {
        let parsed = distlock_duration::cron::parse(expression)
            .map_err(|problem| invalid("cron", format!("the expression {}", OneLine(&problem))))?;

        // Use the bundled time zone database. System databases may differ between machines, which
        // would make the replicas disagree on due times.
        let zone = TimeZoneDatabase::bundled()
            .get(distlock_duration::trimmed(tz))
            .ok()
            .filter(|zone| !zone.is_unknown())
            .ok_or_else(|| {
                invalid(
                    "tz",
                    format!(
                        "`{}` is not a valid time zone; use an IANA name such as `Europe/Berlin`",
                        OneLine(tz)
                    ),
                )
            })?;

        Ok(Cron {
            pattern: parsed.pattern,
            text: format!("{} in {}", parsed.text, zone.iana_name().unwrap_or("UTC")),
            zone,
            warning: parsed.warning,
        })
    }

    /// Returns the first due time after `time`.
    pub(crate) fn next(&self, time: u64) -> Option<u64> {
        let start = timestamp(time)?;
        let due = self.find_after(start, self.zone.clone())?;
        self.end_of_missed_gap(start, due)
            .unwrap_or(due)
            .as_second()
            .try_into()
            .ok()
    }

    /// Looks for a daylight saving gap between `start` and `due` that skips one of the expression's
    /// fixed times, and returns the end of the gap.
    ///
    /// The job is due at the end of such a gap, but `croner` misses gaps that end at midnight.
    fn end_of_missed_gap(&self, start: Timestamp, due: Timestamp) -> Option<Timestamp> {
        let mut offset = self.zone.to_offset(start);
        let is_fixed = self.pattern.determine_job_type() == JobType::FixedTime;

        for change in self
            .zone
            .following(start)
            .take_while(|change| is_fixed && change.timestamp() < due)
        {
            let time = change.timestamp().as_second();
            let gap = i64::from(change.offset().seconds() - offset.seconds());

            // Find the next match as if the offset hadn't changed. If it is within `gap` seconds of
            // the change, its local time doesn't exist.
            let without_change = self.find_after(
                Timestamp::from_second(time - 1).ok()?,
                TimeZone::fixed(offset),
            )?;
            if without_change.as_second() < time + gap {
                return Some(change.timestamp());
            }

            offset = change.offset();
        }
        None
    }

    fn find_after(&self, time: Timestamp, zone: TimeZone) -> Option<Timestamp> {
        Some(
            self.pattern
                .find_next_occurrence(&time.to_zoned_datetime(zone), false)
                .ok()?
                .timestamp(),
        )
    }

    /// Formats `time` as a date in the expression's time zone.
    pub(crate) fn date(&self, time: u64) -> String {
        timestamp(time).map_or_default(|time| time.to_zoned_datetime(self.zone.clone()).to_string())
    }
}

fn timestamp(time: u64) -> Option<Timestamp> {
    Timestamp::from_second(time.try_into().ok()?).ok()
}
