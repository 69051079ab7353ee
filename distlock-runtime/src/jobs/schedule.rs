//! Schedule calculations: due times, how long outcomes are retained, and the backoff between
//! attempts. This module never reads the clock.

use std::fmt;
use std::iter::successors;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::time::Seconds;
use crate::LockError;
use crate::types::due_times::Times;
#[cfg(feature = "cron")]
use crate::types::due_times::cron::Cron;
use crate::types::error::invalid;
use crate::types::options::Options;
use crate::types::reserved::MAX_ATTEMPTS;

/// The maximum number of due times that [`Schedule::count`] counts one by one.
const MAX_COUNTED: usize = 10_000;

/// The supported clock skew between replicas, however short the period is.
pub(super) const MAX_SKEW: Duration = Duration::from_secs(3_600);

/// The backoff after the first failed attempt.
const FIRST_PAUSE: Duration = Duration::from_secs(10);

/// A schedule that determines when a job is due.
///
/// Pass it to [`LockRequest::schedule`](crate::LockRequest::schedule) to run a job.
#[derive(Clone, Debug)]
#[must_use = "a schedule does nothing unless you pass it to `LockRequest::schedule`"]
pub struct Schedule {
    times: Times,
    pub(super) start_within: Option<Duration>,
    pub(super) attempts: u32,
}

impl Schedule {
    /// Creates a schedule that is due at a fixed interval.
    ///
    /// The due times are the multiples of `period` since the start of 1970. For example, an hourly
    /// job is due on the hour in UTC. `period` must be a whole number of seconds, between 1 s and
    /// 365 days.
    pub fn every(period: Duration) -> Schedule {
        Schedule {
            times: Times::Every(period),
            start_within: None,
            attempts: 1,
        }
    }

    /// Creates a schedule from a cron expression and a time zone, such as `Europe/Berlin` or `UTC`.
    ///
    /// Requires the `cron` feature.
    ///
    /// As in a crontab, the five fields are minute, hour, day of the month, month and weekday. If
    /// an expression has six fields, the first one specifies the seconds, so `0 0 2 * * *` is the
    /// same schedule as `0 2 * * *`. The six fields may be followed by `*` for the year.
    ///
    /// Fields can contain lists, ranges, steps, and names such as `MON` or `Monday`. You can also
    /// use nicknames such as `@daily`, and Quartz's `?`, `L` (the last day), `15W` (the nearest
    /// working day), `FRIL` (the last Friday) and `MON#1` (the first Monday). A step that is larger
    /// than its field's range, such as `*/90`, causes a warning.
    ///
    /// A step in the minute field starts over each hour, so `*/40` is due at :00 and :40. If you
    /// need equal intervals, use [`every`](Self::every).
    ///
    /// In a five-field expression, Sunday is 0 or 7. If you set both the day and the weekday, the
    /// job is due when either one matches. To require both to match, put `+` before the weekday.
    /// `*/2 * MON` means odd days and also every Monday, and `MON/2` includes Sunday. Both of these
    /// cause a warning.
    ///
    /// An expression with seconds is rejected if Spring, Quartz and the `cron` and `croner` crates
    /// disagree about which days it matches. The error suggests a replacement for each possible
    /// meaning. To avoid the ambiguity, write weekdays by name. If you also set the day, write
    /// `+MON` to require both to match, or `|MON` to accept either one.
    ///
    /// In a five-field expression, the day and the weekday must also both match if either is `*/1`,
    /// or if the weekday is `*/7`. Unlike in Quartz, a step after a name isn't ignored, so `JAN/3`
    /// means every third month starting in January.
    ///
    /// Particular years, AWS's six-field format, offsets such as `L-3`, `L` alone as the weekday,
    /// and backward ranges such as `22-2` aren't supported.
    ///
    /// If daylight saving time skips a fixed time, the job is due at the end of the gap. If a fixed
    /// time occurs twice, the job is due only the first time. These rules don't apply if the hour
    /// or minute field starts with `*`, because such an expression follows elapsed time.
    ///
    /// If versions of cron interpret an expression differently, distlock logs a warning when the
    /// job starts.
    ///
    /// # Errors
    ///
    /// Returns [`LockError::InvalidOption`] if the expression can't be parsed, is ambiguous or
    /// never matches, or if the time zone is unknown. Report this error yourself, because no job
    /// exists yet, so the `distlock_job_unscheduled` metric doesn't show it.
    #[cfg(feature = "cron")]
    pub fn cron(expression: &str, tz: &str) -> Result<Schedule, LockError> {
        Ok(Schedule {
            times: Times::Cron(Box::new(Cron::new(expression, tz)?)),
            start_within: None,
            attempts: 1,
        })
    }

    /// Sets how long after its due time a run may still start. The minimum is 1 s.
    ///
    /// A run that can't start in time is skipped. The limit also applies to retries of a failed run
    /// and to repeats of an interrupted run.
    ///
    /// Regardless of this setting, a new attempt never starts after the next due time.
    ///
    /// An interrupted run, however, can be repeated after the next due time. If you don't set
    /// `start_within`, the extra time after the next due time is 30 minutes or twice the `ttl`,
    /// whichever is longer.
    pub fn start_within(self, start_within: Duration) -> Schedule {
        Schedule {
            start_within: Some(start_within),
            ..self
        }
    }

    /// Sets the maximum number of attempts for each due time, counted across all processes.
    ///
    /// Use this to retry runs that fail. `attempts` must be between 1 and 100, and the default is
    /// 1.
    ///
    /// The delay between attempts starts at 10 s and doubles each time. It is shortened if the
    /// attempts wouldn't otherwise fit into the available time. Other processes wait up to 5 s less
    /// than the process where the attempt failed, so that they retry first.
    ///
    /// If a deployment removes the due time from the schedule, the retry is dropped. The job is
    /// reported as failed five minutes after the retry was due.
    pub fn attempts(self, attempts: u32) -> Schedule {
        Schedule { attempts, ..self }
    }

    /// Returns the first due time after `time`, or `None` if there is none.
    pub fn next_due(&self, time: SystemTime) -> Option<SystemTime> {
        self.check().ok()?;
        let next = self.next(Seconds(time.duration_since(UNIX_EPOCH).ok()?.as_secs()))?;
        UNIX_EPOCH.checked_add(Duration::from_secs(next.0))
    }

    /// Parses the output of `Display`.
    pub(super) fn parse(text: &str) -> Option<Schedule> {
        let schedule = Schedule {
            times: Times::parse(text)?,
            start_within: None,
            attempts: 1,
        };
        schedule.check().is_ok().then_some(schedule)
    }

    /// Formats `time` as a date in the schedule's time zone.
    pub(super) fn date(&self, time: Seconds) -> String {
        match &self.times {
            Times::Every(_) => {
                // humantime panics for a date after the year 9999.
                time.millis().to_system_time().map_or_else(
                    || time.0.to_string(),
                    |time| humantime::format_rfc3339_seconds(time).to_string(),
                )
            }
            #[cfg(feature = "cron")]
            Times::Cron(cron) => cron.date(time.0),
        }
    }

    /// Returns a warning if the schedule's author may have meant something else.
    pub(super) fn warning(&self) -> Option<&str> {
        match &self.times {
            Times::Every(_) => None,
            #[cfg(feature = "cron")]
            Times::Cron(cron) => cron.warning.as_deref(),
        }
    }

    /// Checks the ranges of the period, `start_within` and `attempts`.
    pub(super) fn check(&self) -> Result<(), LockError> {
        let is_period =
            |period: &Duration| (1..=Options::MAX_KEEP.as_secs()).contains(&period.as_secs());
        match (&self.times, self.start_within) {
            (Times::Every(period), _) if !is_period(period) || period.subsec_nanos() > 0 => {
                Err(invalid(
                    "every",
                    format!(
                        "expected a whole number of seconds between 1s and 365 days, found {}; for \
                         calendar months and years, use a cron expression such as `@yearly`",
                        humantime::format_duration(*period)
                    ),
                ))
            }
            (_, Some(time)) if time.as_secs() == 0 => Err(invalid(
                "start_within",
                format!("expected at least 1s, found {time:?}"),
            )),
            _ if !(1..=MAX_ATTEMPTS).contains(&self.attempts) => Err(invalid(
                "attempts",
                format!(
                    "expected a number between 1 and {MAX_ATTEMPTS}, found {}",
                    self.attempts
                ),
            )),
            _ => Ok(()),
        }
    }

    /// Returns the first due time after `time`. The schedule must have passed `check`.
    pub(super) fn next(&self, Seconds(time): Seconds) -> Option<Seconds> {
        self.times.next(time).map(Seconds)
    }

    /// Returns all due times after `time`, in order.
    pub(super) fn after(&self, time: Seconds) -> impl Iterator<Item = Seconds> {
        successors(self.next(time), |due| self.next(*due))
    }

    /// Returns the latest due time in the range `first..=now`.
    ///
    /// This uses a binary search, because `first` may be long ago and the job may be due every
    /// second.
    pub(super) fn latest(&self, first: Seconds, now: Seconds) -> Seconds {
        // The usual case needs no search.
        if self.next(first).is_none_or(|next| next > now) {
            return first;
        }

        // The result is always in `latest..=limit`.
        let (mut latest, mut limit) = (first, now);
        while latest < limit {
            let middle = Seconds(latest.0.midpoint(limit.0));
            match self.next(middle).filter(|due| *due <= now) {
                Some(due) => latest = due,
                None => limit = middle,
            }
        }
        latest
    }

    /// Counts the due times between `after` (exclusive) and `until` (inclusive). Returns the count
    /// and the last due time in that range.
    ///
    /// Counts above [`MAX_COUNTED`] are estimates, because the due times of a cron expression can
    /// only be counted one by one.
    pub(super) fn count(&self, after: Seconds, until: Seconds) -> Option<(u64, Seconds)> {
        let first = self.next(after).filter(|first| *first <= until)?;
        let last = self.latest(first, until);

        let (mut count, mut reached) = (0, first);
        for due in self
            .after(first)
            .take_while(|due| *due <= last)
            .take(MAX_COUNTED)
        {
            (count, reached) = (count + 1, due);
        }

        // Extrapolate from the due times that were counted. For a fixed period, the result is
        // exact.
        let all = u128::from(last.0 - first.0) * count / u128::from(reached.0 - first.0).max(1);
        Some((u64::try_from(all + 1).unwrap_or(u64::MAX), last))
    }

    /// Returns how long a run's outcome is retained: three periods or `start_within`, whichever is
    /// longer. `MAX_SKEW` is added so that a replica whose clock is behind still finds the outcome.
    /// The total is capped at `Options::MAX_KEEP`.
    pub(super) fn keep(&self, due: Seconds) -> Duration {
        let periods = self.after(due).take(3).last().unwrap_or(due).since(due);
        periods
            .max(self.start_within.unwrap_or_default())
            .saturating_add(MAX_SKEW)
            .min(Options::MAX_KEEP)
    }

    /// Returns the exponential backoff after a failed attempt. Together, the backoffs for one due
    /// time use at most half of the window in which its attempts are allowed to start.
    ///
    /// The fault may be local to the replica on which the attempt failed. The other replicas
    /// therefore use a shorter backoff, so that they go first even if that replica's clock is
    /// slightly ahead.
    pub(super) fn pause_after(&self, due: Seconds, attempt: u32, failed_on: FailedOn) -> Duration {
        let period = self.next(due).unwrap_or(Seconds::NEVER).since(due);
        let max_pause = period.min(self.start_within.unwrap_or(period)) / (2 * self.attempts);
        let pause = max_pause_after(attempt).min(max_pause);

        if failed_on == FailedOn::ThisReplica {
            pause
        } else {
            pause.saturating_sub((pause * 3 / 4).min(FIRST_PAUSE / 2))
        }
    }
}

/// The replica on which an attempt failed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum FailedOn {
    ThisReplica,
    OtherReplica,
}

/// Returns the longest backoff after a failed attempt, whatever the schedule.
pub(super) fn max_pause_after(attempt: u32) -> Duration {
    FIRST_PAUSE.saturating_mul(2_u32.saturating_pow(attempt - 1))
}

/// Formats the schedule, for example as `every 3600s`. This string is saved in the job's state, so
/// that a replica can tell whether the schedule has changed.
impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.times {
            Times::Every(period) => write!(f, "every {}s", period.as_secs()),
            #[cfg(feature = "cron")]
            Times::Cron(cron) => f.write_str(&cron.text),
        }
    }
}

#[cfg(test)]
mod tests {
    #[cfg(feature = "cron")]
    mod cron;

    use super::*;

    fn every(seconds: u64) -> Schedule {
        Schedule::every(Duration::from_secs(seconds))
    }

    #[test]
    fn periods_count_from_1970() {
        assert_eq!(
            [0, 59, 60, 61].map(|time| every(60).next(Seconds(time))),
            [60, 60, 120, 120].map(Seconds).map(Some)
        );
    }

    #[test]
    fn latest_returns_the_most_recent_due_time() {
        for (now, expected) in [
            (30, 60),
            (60, 60),
            (119, 60),
            (120, 120),
            (179, 120),
            (1_800_000_059, 1_800_000_000),
        ] {
            let latest = every(60).latest(Seconds(60), Seconds(now));
            assert_eq!(latest, Seconds(expected), "at {now}");
        }
    }

    #[cfg(feature = "cron")]
    #[test]
    fn the_latest_of_millions_of_due_times_is_found() {
        let january = Schedule::cron("* * * * JAN *", "UTC").unwrap();
        let latest = january.latest(Seconds(0), Seconds(300 * 86_400));
        assert_eq!(latest, Seconds(31 * 86_400 - 1));
    }

    #[test]
    fn skipped_due_times_are_counted() {
        let count = |until| every(5).count(Seconds(0), Seconds(until));
        assert_eq!(count(4), None);
        assert_eq!(count(9), Some((1, Seconds(5))));
        assert_eq!(count(3 * 86_400 + 4), Some((51_840, Seconds(3 * 86_400))));
    }

    #[test]
    fn retry_delays_double_and_fit_within_the_period() {
        let pauses = |schedule: Schedule| {
            [1, 2, 3].map(|attempt| {
                schedule
                    .pause_after(Seconds(0), attempt, FailedOn::ThisReplica)
                    .as_millis()
            })
        };
        assert_eq!(pauses(every(86_400).attempts(4)), [10_000, 20_000, 40_000]);
        assert_eq!(pauses(every(2).attempts(4)), [250; 3]);
        assert_eq!(
            pauses(
                every(86_400)
                    .attempts(4)
                    .start_within(Duration::from_secs(120))
            ),
            [10_000, 15_000, 15_000]
        );
    }
}
