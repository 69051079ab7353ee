//! Parses the durations in an attribute, such as `"30s"`, `"1m 30s"` and `"50ms..800ms"`.

/// One day, which is the upper limit for `ttl`, `wait` and a backoff delay.
pub(crate) const DAY_MILLIS: u64 = 24 * 60 * 60 * 1000;

/// Parses a duration with units into milliseconds. Error messages are phrased to follow the
/// argument's name, as in "is out of range".
pub(crate) fn millis(text: &str) -> Result<u64, String> {
    let duration = distlock_duration::parse(text)?;
    if duration.subsec_nanos() % 1_000_000 != 0 {
        return Err("must be a whole number of milliseconds".to_owned());
    }

    u64::try_from(duration.as_millis()).map_err(|_| "is out of range".to_owned())
}

/// Parses `"50ms..800ms"` into the first and the maximum delay, in milliseconds.
pub(crate) fn delays(text: &str) -> Result<(u64, u64), String> {
    let Some((first, max)) = text.split_once("..") else {
        return Err(
            "is missing the maximum delay; specify both the initial and the maximum delay, as in \
             `\"50ms..800ms\"`"
                .to_owned(),
        );
    };

    let named =
        |part: &str| millis(part).map_err(|problem| format!("is invalid: `{part}` {problem}"));
    let first = named(first)?;
    let max = named(max)?;

    if first < 1 {
        Err("must have an initial delay of at least 1ms".to_owned())
    } else if max < first {
        Err("has its delays in the wrong order; put the shorter delay first".to_owned())
    } else if max > DAY_MILLIS {
        Err("can't have a delay longer than 24h".to_owned())
    } else {
        Ok((first, max))
    }
}

/// Returns whether `text` looks like a cron expression, and not like a duration.
pub(crate) fn seems_cron(text: &str) -> bool {
    text.contains(['*', '@'])
}

#[cfg(test)]
mod tests {
    use super::{DAY_MILLIS, delays, millis};

    #[test]
    fn valid_durations_are_parsed_to_milliseconds() {
        let table = [
            ("30s", 30_000),
            ("1m 30s", 90_000),
            ("500ms", 500),
            ("1.5s", 1_500),
            ("PT24H", DAY_MILLIS),
        ];
        for (text, expected) in table {
            assert_eq!(millis(text), Ok(expected), "for `{text}`");
        }
    }

    #[test]
    fn durations_need_a_unit_and_whole_milliseconds() {
        let table = [
            ("30", "is missing a unit"),
            ("1m 30", "is missing a unit"),
            ("30 parsecs", "unknown unit `parsecs`"),
            ("5M", "unknown unit `M`"),
            ("1500us", "whole number of milliseconds"),
            ("-5s", "can't be negative"),
            ("", "is not a duration"),
            ("soon", "is not a duration"),
            ("99999999999999999999s", "out of range"),
        ];
        for (text, part) in table {
            let problem = millis(text).err().unwrap_or_default();
            assert!(problem.contains(part), "`{text}` {problem}");
        }
    }

    #[test]
    fn delays_must_be_a_range_of_two_ordered_durations() {
        assert_eq!(delays("50ms..800ms"), Ok((50, 800)));
        assert_eq!(delays("1s .. 1s"), Ok((1000, 1000)));
        let table = [
            ("50ms", "is missing the maximum delay"),
            ("50..800ms", "`50` is missing a unit"),
            ("0ms..1s", "at least 1ms"),
            ("2s..1s", "in the wrong order"),
            ("1s..25h", "longer than 24h"),
            ("1s..=2s", "`=2s` is not a duration"),
        ];
        for (text, part) in table {
            let problem = delays(text).err().unwrap_or_default();
            assert!(problem.contains(part), "`{text}` {problem}");
        }
    }
}
