//! The rule that determines when a job is due. All times are in seconds since 1970.

#[cfg(feature = "cron")]
pub(crate) mod cron;

use std::time::Duration;

#[derive(Clone, Debug)]
pub(crate) enum Times {
    Every(Duration),
    #[cfg(feature = "cron")]
    Cron(Box<cron::Cron>),
}

impl Times {
    /// Parses a schedule from a job's state.
    pub(crate) fn parse(text: &str) -> Option<Times> {
        #[cfg(feature = "cron")]
        if let Some((expression, tz)) = text.split_once(" in ") {
            return Some(Times::Cron(Box::new(cron::Cron::new(expression, tz).ok()?)));
        }

        let seconds = text.strip_circumfix("every ", 's')?;
        Some(Times::Every(Duration::from_secs(seconds.parse().ok()?)))
    }

    /// Returns the first due time after `time`.
    pub(crate) fn next(&self, time: u64) -> Option<u64> {
        match self {
            Times::Every(period) => time
                .checked_add(1)?
                .checked_next_multiple_of(period.as_secs()),
            #[cfg(feature = "cron")]
            Times::Cron(cron) => cron.next(time),
        }
    }
}
