//! Defines the timestamp type that the journal and the log of holders use.

use std::fmt;
use std::num::ParseIntError;
use std::ops::{Add, Sub};
use std::str::FromStr;
use std::time::Duration;

/// A reading of `CLOCK_MONOTONIC`. Unlike an `Instant`, it can be passed to another process on the
/// same machine. It is formatted as a number of nanoseconds.
///
/// `+` and `-` overflow as integers do. Use the saturating methods where a time may be
/// [`Self::MAX`], or where the order of two times is unknown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Timestamp(u64);

impl Timestamp {
    /// A time before all events.
    pub(crate) const ZERO: Timestamp = Timestamp(0);
    /// A time infinitely far in the future, such as the expiry of a lock without a ttl.
    pub(crate) const MAX: Timestamp = Timestamp(u64::MAX);

    pub(crate) fn now() -> Timestamp {
        Timestamp(harness::holders::now())
    }

    pub(crate) fn from_nanos(nanos: u64) -> Timestamp {
        Timestamp(nanos)
    }

    #[cfg(test)]
    pub(crate) fn from_millis(millis: u64) -> Timestamp {
        Timestamp::ZERO + Duration::from_millis(millis)
    }

    pub(crate) fn as_nanos(self) -> u64 {
        self.0
    }

    /// Returns how many whole periods have passed since [`Self::ZERO`].
    pub(crate) fn periods(self, period: Duration) -> u64 {
        self.0 / nanos(period)
    }

    pub(crate) fn saturating_add(self, duration: Duration) -> Timestamp {
        Timestamp(self.0.saturating_add(nanos(duration)))
    }

    pub(crate) fn saturating_sub(self, duration: Duration) -> Timestamp {
        Timestamp(self.0.saturating_sub(nanos(duration)))
    }

    pub(crate) fn checked_duration_since(self, earlier: Timestamp) -> Option<Duration> {
        self.0.checked_sub(earlier.0).map(Duration::from_nanos)
    }

    pub(crate) fn saturating_duration_since(self, earlier: Timestamp) -> Duration {
        self.checked_duration_since(earlier).unwrap_or_default()
    }
}

impl Add<Duration> for Timestamp {
    type Output = Timestamp;

    fn add(self, duration: Duration) -> Timestamp {
        Timestamp(self.0 + nanos(duration))
    }
}

impl Sub for Timestamp {
    type Output = Duration;

    fn sub(self, earlier: Timestamp) -> Duration {
        Duration::from_nanos(self.0 - earlier.0)
    }
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl FromStr for Timestamp {
    type Err = ParseIntError;

    fn from_str(text: &str) -> Result<Timestamp, ParseIntError> {
        text.parse().map(Timestamp)
    }
}

/// Converts a duration to nanoseconds, and saturates at `u64::MAX`.
fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
