//! Cron expressions. `distlock-macros/src/scheduled/cron.rs` makes the same checks while compiling.

use croner::parser::{CronParser, FixedTimeRule, Seconds, Year};
use jiff::Timestamp;
use jiff::tz::{TimeZone, TimeZoneDatabase};

use crate::LockError;
use crate::error::invalid;
use crate::text::OneLine;

#[derive(Clone, Debug)]
pub(super) struct Cron {
    pattern: croner::Cron,
    zone: TimeZone,
    /// The expression and the zone, whatever their case and spacing were.
    pub(super) text: String,
}

impl Cron {
    pub(super) fn new(expression: &str, tz: &str) -> Result<Cron, LockError> {
        let fields: Vec<_> = expression.split_whitespace().collect();
        let expression = fields.join(" ").to_uppercase();
        let wrong = |why: &str| invalid("cron", format!("`{}` {}", OneLine(&expression), OneLine(why)));
        if (fields.len() != 5 && !expression.starts_with('@')) || expression.len() > 1_000 {
            let hint = if fields.len() > 5 { "; leave out the seconds" } else { "" };
            return Err(wrong(&format!(
                "needs five fields, in 1,000 bytes: minute, hour, day, month and weekday, as in `0 2 * * *`{hint}"
            )));
        }
        let parser = CronParser::builder().seconds(Seconds::Disallowed).year(Year::Disallowed).sloppy_ranges(true);
        let pattern = parser.fixed_time_rule(FixedTimeRule::NoWildcard).build().parse(&expression);
        let pattern = pattern.map_err(|error| wrong(&format!("can't be read: {error}")))?;
        // With the machine's database, the replicas could disagree.
        let zone = TimeZoneDatabase::bundled().get(tz.trim()).ok().filter(|zone| !zone.is_unknown());
        let unknown = || invalid("tz", format!("`{}` is no time zone; write one such as `Europe/Berlin`", OneLine(tz)));
        let zone = zone.ok_or_else(unknown)?;
        let text = format!("{expression} in {}", zone.iana_name().unwrap_or("UTC"));
        let cron = Cron { pattern, zone, text };
        cron.next(0).map(|_| cron).ok_or_else(|| wrong("matches no date"))
    }

    pub(super) fn next(&self, time: u64) -> Option<u64> {
        let start = Timestamp::from_second(time.try_into().ok()?).ok()?.to_zoned_datetime(self.zone.clone());
        let due = self.pattern.find_next_occurrence(&start, false).ok()?;
        due.timestamp().as_second().try_into().ok()
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use crate::Schedule;

    fn time(text: &str) -> u64 {
        format!("2027-{text}:00Z").parse::<Timestamp>().unwrap().as_second().unsigned_abs()
    }

    /// A replica may start at any time, also within a repeated hour, and has to find the same due times.
    #[test]
    fn summer_time_neither_skips_nor_repeats_a_run() {
        let table = [
            ("30 2 * * *", "Europe/Berlin", ["03-27T01:30", "03-28T01:00", "03-29T00:30"]),
            ("30 2 * * *", "Europe/Berlin", ["10-30T00:30", "10-31T00:30", "11-01T01:30"]),
            ("0 2,3 * * *", "Europe/Berlin", ["03-27T02:00", "03-28T01:00", "03-29T00:00"]),
            ("0 2,14 * * *", "Europe/Berlin", ["10-30T12:00", "10-31T00:00", "10-31T13:00"]),
            ("30 * * * *", "Europe/Berlin", ["03-27T23:30", "03-28T00:30", "03-28T01:30"]),
            ("30 * * * *", "Europe/Berlin", ["10-31T00:30", "10-31T01:30", "10-31T02:30"]),
            ("30 2 * * *", "America/New_York", ["03-13T07:30", "03-14T07:00", "03-15T06:30"]),
            ("30 1 * * *", "America/New_York", ["11-06T05:30", "11-07T05:30", "11-08T06:30"]),
            ("15 2 * * *", "Australia/Lord_Howe", ["10-01T15:45", "10-02T15:30", "10-03T15:15"]),
            ("45 1 * * *", "Australia/Lord_Howe", ["04-02T14:45", "04-03T14:45", "04-04T15:15"]),
        ];
        for (expression, tz, dues) in table {
            let schedule = Schedule::cron(expression, tz).unwrap();
            let [first, second, third] = dues.map(time);
            for now in (first..third).step_by(15 * 60) {
                let expected = if now < second { (first, second) } else { (second, third) };
                let found = (schedule.latest(first, now), schedule.next(now).unwrap());
                assert_eq!(found, expected, "`{expression}` in {tz}, {} s after {}", now - first, dues[0]);
            }
        }
    }

    #[test]
    fn spelling_changes_no_schedule() {
        let text = |expression, tz| Schedule::cron(expression, tz).unwrap().to_string();
        assert_eq!(text(" 0  2 * * mon\r\n", "europe/berlin\r"), text("0 2 * * MON", "Europe/Berlin"));
        assert_eq!(Schedule::cron("@daily", "UTC").unwrap().next(1), Some(86_400));
    }

    #[test]
    fn a_mistake_is_named() {
        for (expression, tz, cause) in [
            ("0 0 2 * * ?", "UTC", "leave out the seconds"),
            ("0 25 * * *", "UTC", "can't be read"),
            ("0 0 30 2 *", "UTC", "matches no date"),
            ("0 2 * * *", "Berlin", "no time zone"),
        ] {
            let error = Schedule::cron(expression, tz).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
    }
}
